use futures_util::FutureExt;

use super::*;
use crate::config::backup::StoreOptions;

fn bucket(url: &str, options: &[(&str, &str)]) -> Result<Bucket> {
    let config = BackupConfig { store_options: StoreOptions::new(options.iter().copied()), ..BackupConfig::new(url) };
    Bucket::open(url, &config, Keys::default(), &CancellationToken::new())
}

#[test]
fn error_messages_are_short_and_without_secrets() {
    let page = "<?xml version=\"1.0\"?><Error><Code>SignatureDoesNotMatch</Code><Message>It does not match</Message><Token>hunter2</Token>";
    assert_eq!(redacted(&format!("403 Forbidden: {page}")), "403 Forbidden: SignatureDoesNotMatch: It does not match");
    assert_eq!((redacted("no answer within 1s").as_str(), redacted("502: <html>hunter2").as_str()), ("no answer within 1s", "502: "));
    assert_eq!(redacted(&"\u{fc}".repeat(MESSAGE_BYTES)).len(), MESSAGE_BYTES);
    // Responses that are not XML.
    let prefix = "Error performing POST https://example.com/token in 1s - Server returned non-2xx status code: 403 Forbidden: ";
    let response = |answer: &str| redacted(&format!("{prefix}{answer}")).strip_prefix(prefix).unwrap().to_owned();
    assert_eq!(response("{\n  \"error\": {\n    \"code\": 403\n  }\n}"), "{ \"error\": { \"code\": 403 } }");
    assert_eq!(
        (response(&"a ".repeat(300)).len(), response("").as_str(), response(page).as_str()),
        (RESPONSE_BYTES, "", "SignatureDoesNotMatch: It does not match")
    );
    for secret in ["{\"access_Token\": \"hunter2\"}", "Authorization: hunter2", "{\"Key\": \"hunter2\"}"] {
        assert!(response(secret).starts_with("(response hidden") && !response(secret).contains("hunter2"));
    }
    assert!(!redacted("Server returned error response: password=hunter2").contains("hunter2"));
}

/// An upload whose abort blocks until it gets a permit.
#[derive(Debug)]
struct PendingUpload {
    allowed: Arc<tokio::sync::Semaphore>,
    aborted: CancellationToken,
}

type Done<'a, T> = std::pin::Pin<Box<dyn Future<Output = object_store::Result<T>> + Send + 'a>>;

impl MultipartUpload for PendingUpload {
    fn put_part(&mut self, _: object_store::PutPayload) -> object_store::UploadPart {
        Box::pin(std::future::pending())
    }

    fn complete<'a: 'b, 'b>(&'a mut self) -> Done<'b, object_store::PutResult>
    where
        Self: 'b,
    {
        Box::pin(std::future::pending())
    }

    fn abort<'a: 'b, 'b>(&'a mut self) -> Done<'b, ()>
    where
        Self: 'b,
    {
        Box::pin(async {
            let _ = self.allowed.acquire().await;
            self.aborted.cancel();
            Ok(())
        })
    }
}

/// The request thread keeps running until the abort has finished, and shutdown waits for the abort.
#[test]
fn dropped_writer_aborts_upload() {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_time().build().unwrap();
    for is_awaited in [false, true] {
        let stop = CancellationToken::new();
        let options = [("aws_access_key_id", "a"), ("aws_secret_access_key", "hunter2"), ("aws_region", "r")];
        let config = BackupConfig { store_options: StoreOptions::new(options), ..BackupConfig::new("") };
        let bucket = Bucket::open("s3://bucket", &config, Keys::default(), &stop).unwrap();
        let allowed = Arc::new(tokio::sync::Semaphore::new(0));
        let aborted = CancellationToken::new();
        let upload: Box<dyn MultipartUpload> = Box::new(PendingUpload { allowed: allowed.clone(), aborted: aborted.clone() });
        let client = bucket.client.clone();
        let writer = ObjectWriter {
            _guard: client.uploads.token(),
            client,
            begun: SystemTime::UNIX_EPOCH,
            kind: BackupKind::Regular,
            keys: Keys::default(),
            buffer: BytesMut::new(),
            sent: 0,
            header: None,
            upload: Some(Arc::new(tokio::sync::Mutex::new(upload))),
            may_exist: false,
        };
        runtime.block_on(async {
            if is_awaited {
                stop.cancel();
                let mut ended = bucket.cleaned_up();
                assert!((&mut ended).now_or_never().is_none());
                drop(writer);
                assert!((&mut ended).now_or_never().is_none());
                allowed.add_permits(1);
                ended.await;
                assert!(aborted.is_cancelled());
            } else {
                drop((writer, bucket));
                allowed.add_permits(1);
                tokio::time::timeout(ABORT_TIMEOUT, aborted.cancelled()).await.unwrap();
            }
        });
    }
}

/// Opening a store sends no request, and the errors contain no secrets.
#[test]
fn opens_each_kind_of_store() {
    let key = "aGVsbG8=";
    for (url, options) in [
        ("s3://bucket/a/b", &[("aws_access_key_id", "a"), ("aws_secret_access_key", "hunter2"), ("AWS_REGION", "r")][..]),
        ("gs://bucket", &[("google_skip_signature", "true")]),
        ("az://container/a", &[("azure_storage_account_name", "a"), ("azure_storage_account_key", key)]),
    ] {
        let opened = bucket(url, options).unwrap();
        assert_eq!(opened.client.path("x"), PathBuf::from(format!("{url}/x")));
    }
    for (url, options, want) in [
        ("s3://bucket", &[("aws_proxy_url", "socks5://user:hunter2@proxy")][..], "proxy_url"),
        ("s3://bucket", &[("aws_timeout", "soon")], "timeout"),
        ("s3://bucket", &[("aws_allow_invalid_certificates", "true")], "certificates are always verified"),
        ("s3://bucket", &[("hunter", "hunter2")], "no option \"hunter\""),
        ("https://example.com/a", &[], "s3://"),
        ("s3://bucket", &[("aws_endpoint", "127.0.0.1:9000")], "aws_endpoint is \"127.0.0.1:9000\"; it must be a URL"),
        ("s3://bucket", &[("endpoint", "localhost:9000")], "begins with https://"),
        ("s3://bucket", &[("aws_endpoint", "https://127.0.0.1/a b")], "begins with https://"),
        ("s3://bucket", &[("aws_endpoint", "http://user:hunter2@127.0.0.1")], "AWS_ALLOW_HTTP"),
        ("s3://bucket", &[("aws_region", "eu central")], "aws_region is \"eu central\""),
        ("s3://bucket", &[("aws_session_token", "hunter2\nmore")], "aws_session_token contains a line break"),
        ("az://container", &[("azure_storage_endpoint", "127.0.0.1")], "begins with https://"),
    ] {
        let why = bucket(url, options).err().unwrap().to_string();
        assert!(why.contains(want) && why.contains(url) && !why.contains("hunter2"), "{why}");
    }
}

#[test]
fn panic_in_a_request_is_an_error_and_not_a_shutdown() {
    async fn panics(_: Arc<dyn ObjectStore>) -> object_store::Result<()> {
        panic!("a header is invalid")
    }
    let bucket = bucket("s3://bucket", &[("aws_endpoint", "https://127.0.0.1:1"), ("aws_skip_signature", "true")]).unwrap();
    assert!(matches!(bucket.client.request("read", "x", panics), Err(Error::Io { .. })));
}

/// A log segment and a heartbeat may both be in flight when a bucket with Object Lock first asks for a checksum.
#[test]
fn concurrent_uploads_are_both_repeated_with_checksums() {
    use std::io::{BufRead, BufReader, Write};

    let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let endpoint = format!("http://{}", listener.local_addr().unwrap());
    let options = [
        ("aws_endpoint", endpoint.as_str()),
        ("aws_allow_http", "true"),
        ("aws_access_key_id", "a"),
        ("aws_secret_access_key", "hunter2"),
        ("aws_region", "r"),
    ];
    let bucket = bucket("s3://bucket", &options).unwrap();

    // The store waits for two uploads before it responds to either. It refuses the first pair, and accepts the second.
    let store = std::thread::spawn(move || {
        let refusal = "<Error><Code>InvalidRequest</Code><Message>Content-MD5 is required</Message></Error>";
        for (has_checksum, status, body) in [(false, "400 Bad Request", refusal), (true, "200 OK", "")] {
            let streams = [(); 2].map(|()| listener.accept().unwrap().0);
            for mut stream in streams {
                let lines = BufReader::new(&stream).lines().map(|line| line.unwrap());
                let request: Vec<String> = lines.take_while(|line| line != "content").collect();
                assert_eq!(request.iter().any(|line| line.starts_with("x-amz-checksum-sha256:")), has_checksum, "{request:?}");
                let response = format!("HTTP/1.1 {status}\r\netag: \"1\"\r\ncontent-length: {}\r\n\r\n{body}", body.len());
                stream.write_all(response.as_bytes()).unwrap();
            }
        }
    });

    let (sender, outcomes) = mpsc::channel();
    for name in ["segment", "heartbeat"] {
        let client = bucket.client.clone();
        let sender = sender.clone();
        std::thread::spawn(move || drop(sender.send(client.put(name, &Bytes::from_static(b"content\n")))));
    }
    drop(sender);
    for outcome in outcomes {
        outcome.unwrap();
    }
    store.join().unwrap();
}

/// A plain request names its absolute URL, and a TLS connection starts with `CONNECT`. The store's name is never resolved.
#[test]
fn requests_go_through_the_configured_proxy() {
    use std::io::{BufRead, BufReader, Write};

    for (endpoint, request_line, error) in [
        ("http://store.invalid:9000", "HEAD http://store.invalid:9000/bucket/x HTTP/1.1", "407"),
        ("https://store.invalid", "CONNECT store.invalid:443 HTTP/1.1", "proxy authorization required"),
    ] {
        let proxy = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        let address = proxy.local_addr().unwrap();
        let proxy_url = format!("http://user:hunter2@{address}");
        let options =
            [("aws_endpoint", endpoint), ("aws_proxy_url", &proxy_url), ("aws_allow_http", "true"), ("aws_skip_signature", "true")];
        let bucket = bucket("s3://bucket", &options).unwrap();
        let server = std::thread::spawn(move || {
            let refuse = |mut stream: std::net::TcpStream| {
                let head: Vec<String> =
                    BufReader::new(&stream).lines().map_while(|line| line.ok().filter(|line| !line.is_empty())).collect();
                (!head.is_empty()).then(|| stream.write_all(b"HTTP/1.1 407 Denied\r\ncontent-length: 0\r\n\r\n").map(|()| head).unwrap())
            };
            proxy.incoming().map_while(|stream| refuse(stream.unwrap())).collect::<Vec<_>>()
        });
        let why = bucket.client.exists("x").unwrap_err().to_string();
        assert!(why.contains(error) && !why.contains("hunter2"), "{why}");
        // An empty request stops the proxy.
        drop(std::net::TcpStream::connect(address).unwrap());
        let head = &server.join().unwrap()[0];
        assert_eq!(head[0], request_line);
        assert!(head.iter().any(|line| line.eq_ignore_ascii_case("proxy-authorization: Basic dXNlcjpodW50ZXIy")), "{head:?}");
    }
}
