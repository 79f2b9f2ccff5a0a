//! A minimal object store on loopback with the features that S3 clients need: objects, ranges, paged listings, multipart uploads. It can
//! simulate an unreachable or hanging store, lost connections and damaged objects.
//!
//! ```no_run
//! let store = Store::start();
//! let mut config = BackupConfig::new(store.url());
//! config.store_options = StoreOptions::new(store.options());
//! store.set(Fault::Hang);
//! ```

use std::collections::{BTreeMap, BTreeSet};
use std::io::{BufRead, BufReader, Read, Write};
use std::net::{Ipv4Addr, Shutdown, SocketAddr, TcpListener, TcpStream};
use std::ops::Bound;
use std::sync::{Arc, Mutex};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};

use crate::certificates::Signed;
use crate::lock;

pub const KEY: &str = "a-key";
pub const SECRET: &str = "hunter2-never-shown";

/// Objects in one page of a listing, unless a test sets another number.
const PAGE: usize = 2;

/// The fault to simulate.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Fault {
    None,
    /// Closes every connection at once.
    Away,
    /// Never responds.
    Hang,
    /// Does not respond to uploads of parts; all other requests work.
    HangParts,
    /// Closes the connection midway through the next N part uploads or object reads.
    Cut(usize),
    /// Stores objects with one bit flipped.
    Damage,
    /// Refuses every request, with the client's secret in the response.
    Denied,
    /// As `Denied`, until a backup begins by looking for the result of the last one.
    DeniedUntilBackup,
    /// Refuses to read any object.
    Frozen,
    /// Refuses uploads without a checksum, as a bucket with Object Lock does.
    ObjectLock,
    /// Refuses every upload after 100 ms, as a bucket beyond its quota does.
    Full,
    /// Refuses to delete objects.
    Undeletable,
    /// Both `Damage` and `Undeletable`. The bit is in the middle of the object, or else in its first byte.
    UndeletableDamage {
        is_at_start: bool,
    },
    /// Refuses every request because of the client's clock.
    Skewed,
    /// Takes two seconds to receive a large upload.
    Slow,
    /// Takes 100 ms for each request.
    Distant,
    /// Answers 429 beyond this many requests in a second.
    Throttled(usize),
}

#[derive(Default)]
struct State {
    objects: BTreeMap<String, bytes::Bytes>,
    uploads: BTreeMap<String, BTreeMap<usize, Vec<u8>>>,
    /// Each request as method and key.
    requests: Vec<String>,
    next: usize,
    fault: Option<Fault>,
    /// The objects in a page of a listing, and the time that each page takes.
    pages: Option<(usize, Duration)>,
    /// The number of objects in all listings so far.
    listed: usize,
    /// The number of reads so far that began after an object's first byte.
    continued_reads: usize,
    archived: BTreeSet<String>,
    /// Connections that the store holds open without responding.
    hanging: Vec<TcpStream>,
    /// The times of the accepted requests in the last second, while the store is throttled.
    accepted: Vec<Instant>,
}

impl State {
    /// Whether a request is within a limit for each second.
    fn accept(&mut self, limit: usize) -> bool {
        self.accepted.retain(|at| at.elapsed() < Duration::from_secs(1));
        let has_room = self.accepted.len() < limit;
        self.accepted.extend(has_room.then(Instant::now));
        has_room
    }
}

pub struct Store {
    at: SocketAddr,
    state: Arc<Mutex<State>>,
    thread: Option<JoinHandle<()>>,
}

impl Store {
    pub fn start() -> Store {
        Store::start_at(Ipv4Addr::LOCALHOST)
    }

    /// Drop the store in the network namespace in which it was started.
    pub fn start_at(ip: Ipv4Addr) -> Store {
        let listener = TcpListener::bind((ip, 0)).unwrap();
        let at = listener.local_addr().unwrap();
        let state: Arc<Mutex<State>> = Arc::default();
        let shared = state.clone();
        let thread = std::thread::spawn(move || {
            let mut answering = Vec::new();
            for stream in listener.incoming() {
                let Ok(stream) = stream else { return };
                if lock(&shared).next == usize::MAX {
                    break;
                }
                let state = shared.clone();
                // The error is ignored because the client may have closed the connection.
                answering.push(std::thread::spawn(move || drop(answer(stream, &state))));
            }
            for thread in answering {
                let _ = thread.join();
            }
        });
        Store { at, state, thread: Some(thread) }
    }

    pub fn url(&self) -> String {
        "s3://bucket/some/prefix".into()
    }

    /// The options that a client needs. They reach the store by the name in `QUORATE_BUCKET_HOST`, if that is set.
    pub fn options(&self) -> Vec<(&'static str, String)> {
        self.options_at(&std::env::var("QUORATE_BUCKET_HOST").unwrap_or_else(|_| self.at.ip().to_string()))
    }

    /// As [`options`](Self::options), with a name for the store's address.
    pub fn options_at(&self, host: &str) -> Vec<(&'static str, String)> {
        vec![
            ("aws_endpoint", format!("http://{host}:{}", self.at.port())),
            ("aws_region", "nowhere-1".into()),
            ("aws_access_key_id", KEY.into()),
            ("aws_secret_access_key", SECRET.into()),
            ("aws_allow_http", "1".into()),
        ]
    }

    /// Serves the store over TLS too, for as long as the current runtime lives. Returns the endpoint.
    pub async fn serve_tls(&self, signed: &Signed) -> String {
        let chain = vec![CertificateDer::from_pem_slice(signed.cert.as_bytes()).unwrap()];
        let key = PrivateKeyDer::from_pem_slice(signed.key.as_bytes()).unwrap();
        let builder = rustls::ServerConfig::builder_with_provider(Arc::new(rustls::crypto::ring::default_provider()));
        let config = builder.with_safe_default_protocol_versions().unwrap().with_no_client_auth().with_single_cert(chain, key).unwrap();
        let acceptor = tokio_rustls::TlsAcceptor::from(Arc::new(config));
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let endpoint = format!("https://{}", listener.local_addr().unwrap());

        let plain = self.at;
        tokio::spawn(async move {
            while let Ok((stream, _)) = listener.accept().await {
                let handshake = acceptor.accept(stream);
                tokio::spawn(async move {
                    let mut outer = handshake.await?;
                    tokio::io::copy_bidirectional(&mut outer, &mut tokio::net::TcpStream::connect(plain).await?).await
                });
            }
        });
        endpoint
    }

    pub fn set(&self, fault: Fault) {
        let mut state = lock(&self.state);
        state.fault = Some(fault);
        for stream in state.hanging.drain(..) {
            let _ = stream.shutdown(Shutdown::Both);
        }
    }

    pub fn set_pages(&self, objects: usize, delay: Duration) {
        lock(&self.state).pages = Some((objects, delay));
    }

    /// The number of objects in all listings so far.
    pub fn listed(&self) -> usize {
        lock(&self.state).listed
    }

    /// The number of reads so far that began after an object's first byte. A look at a header needs none.
    pub fn continued_reads(&self) -> usize {
        lock(&self.state).continued_reads
    }

    /// Moves an object to an archive tier, as Azure does: it is still listed, but cannot be read.
    pub fn archive(&self, name: &str) {
        lock(&self.state).archived.insert(name.to_owned());
    }

    /// Adds segments from before every base to the shipped log. No restore reads them.
    pub async fn add_earlier_log(&self, count: usize) {
        // The heartbeat of a store with a long log is never as old as its first entry.
        let has_moved_on =
            |name: &str| serde_json::from_slice::<serde_json::Value>(&self.get(name)?).ok()?["index"].as_u64().filter(|index| *index > 1);
        let find = async || self.objects().into_iter().find(|name| name.ends_with("/heartbeat") && has_moved_on(name).is_some());
        let heartbeat = crate::until_some("a heartbeat after the first base", find).await;

        let (folder, _) = heartbeat.rsplit_once('/').unwrap();
        (1000..1000 + count).for_each(|term| self.put(&format!("{folder}/{0:016}-{0:016}-t{term}-r1.log", 1), b"x"));
    }

    pub fn objects(&self) -> Vec<String> {
        lock(&self.state).objects.keys().cloned().collect()
    }

    pub fn put(&self, name: &str, bytes: &[u8]) {
        lock(&self.state).objects.insert(name.to_owned(), bytes.to_vec().into());
    }

    pub fn remove(&self, name: &str) {
        lock(&self.state).objects.remove(name);
    }

    pub fn get(&self, name: &str) -> Option<Vec<u8>> {
        lock(&self.state).objects.get(name).map(|bytes| bytes.to_vec())
    }

    /// The number of uploads that are neither completed nor aborted.
    pub fn uploads(&self) -> usize {
        lock(&self.state).uploads.len()
    }

    /// The number of connections currently hanging.
    pub fn hanging(&self) -> usize {
        lock(&self.state).hanging.len()
    }

    pub fn requests(&self) -> Vec<String> {
        lock(&self.state).requests.clone()
    }
}

impl Drop for Store {
    fn drop(&mut self) {
        lock(&self.state).next = usize::MAX;
        self.set(Fault::None);
        let _ = TcpStream::connect(self.at);
        if let Some(thread) = self.thread.take() {
            let _ = thread.join();
        }
    }
}

fn decoded(text: &str) -> String {
    let (mut bytes, mut rest) = (Vec::new(), text.bytes());
    while let Some(byte) = rest.next() {
        bytes.push(match byte {
            b'%' => u8::from_str_radix(&String::from_utf8([rest.next().unwrap(), rest.next().unwrap()].into()).unwrap(), 16).unwrap(),
            b'+' => b' ',
            byte => byte,
        });
    }
    String::from_utf8(bytes).unwrap()
}

fn between<'a>(text: &'a str, before: &str, after: &str) -> Vec<&'a str> {
    text.split(before).skip(1).filter_map(|rest| Some(rest.split_once(after)?.0)).collect()
}

fn answer(stream: TcpStream, state: &Mutex<State>) -> std::io::Result<()> {
    let fault = lock(state).fault.unwrap_or(Fault::None);
    if fault == Fault::Away {
        return Ok(());
    }
    if fault == Fault::Distant {
        std::thread::sleep(Duration::from_millis(100));
    }
    // Dropping the store waits for this thread, and may block the runtime of a client that has yet to send.
    stream.set_read_timeout(Some(crate::TIMEOUT))?;
    let mut reader = BufReader::new(stream.try_clone()?);
    let mut line = String::new();
    reader.read_line(&mut line)?;
    let mut words = line.split(' ');
    let (method, target) = (words.next().unwrap_or_default().to_owned(), words.next().unwrap_or_default().to_owned());
    let mut headers = BTreeMap::new();
    loop {
        let mut line = String::new();
        if reader.read_line(&mut line)? == 0 {
            return Ok(());
        }
        let Some((name, value)) = line.trim_end().split_once(':') else { break };
        headers.insert(name.to_ascii_lowercase(), value.trim().to_owned());
    }
    let (path, query) = target.split_once('?').unwrap_or((&target, ""));
    let query: BTreeMap<String, String> = query
        .split('&')
        .map(|pair| pair.split_once('=').unwrap_or((pair, "")))
        .map(|(name, value)| (decoded(name), decoded(value)))
        .collect();
    let key = decoded(path.strip_prefix("/bucket").unwrap_or_default().trim_start_matches('/'));
    lock(state).requests.push(format!("{method} {key}"));
    if fault == Fault::Hang || fault == Fault::HangParts && query.contains_key("partNumber") {
        lock(state).hanging.push(stream);
        return Ok(());
    }
    let length: usize = headers.get("content-length").map_or(0, |text| text.parse().unwrap());
    let is_cut = || {
        let mut state = lock(state);
        match state.fault {
            Some(Fault::Cut(left)) if left > 0 => {
                state.fault = Some(Fault::Cut(left - 1));
                true
            }
            _ => false,
        }
    };
    if query.contains_key("partNumber") && is_cut() {
        reader.read_exact(&mut vec![0; length / 2])?;
        return stream.shutdown(Shutdown::Both);
    }
    let mut body = vec![0; length];
    for piece in body.chunks_mut(length.div_ceil(20).max(1)) {
        reader.read_exact(piece)?;
        if fault == Fault::Slow && length > 100_000 {
            std::thread::sleep(Duration::from_millis(100));
        }
    }
    let refusal = match (fault, method.as_str()) {
        (_, "GET") if lock(state).archived.contains(&key) => Some(("409 Conflict", "BlobArchived", "")),
        (Fault::Throttled(limit), _) if !lock(state).accept(limit) => Some(("429 Too Many Requests", "TooManyRequests", "")),
        (Fault::Skewed, _) => Some(("403 Forbidden", "RequestTimeTooSkewed", "")),
        (Fault::Undeletable | Fault::UndeletableDamage { .. }, "DELETE") => Some(("403 Forbidden", "AccessDenied", "")),
        (Fault::Full, "PUT") => {
            std::thread::sleep(Duration::from_millis(100));
            Some(("403 Forbidden", "QuotaExceeded", ""))
        }
        (Fault::ObjectLock, "PUT") if !headers.contains_key("x-amz-checksum-sha256") => {
            Some(("400 Bad Request", "InvalidRequest", "Content-MD5 or a checksum is required with Object Lock"))
        }
        _ => None,
    };
    if let Some((status, code, message)) = refusal {
        let error = format!("<Error><Code>{code}</Code><Message>{message}</Message></Error>");
        return reply(&stream, status, &[], error.as_bytes(), method != "HEAD");
    }
    if fault == Fault::DeniedUntilBackup && method == "HEAD" && key.contains("last-try") {
        lock(state).fault = None;
    } else if matches!(fault, Fault::Denied | Fault::DeniedUntilBackup) {
        let quoted = format!("<Error><Code>SignatureDoesNotMatch</Code><Sent>{SECRET}</Sent></Error>");
        return reply(&stream, "403 Forbidden", &[], quoted.as_bytes(), method != "HEAD");
    }
    let whom = format!("AWS4-HMAC-SHA256 Credential={KEY}/");
    if !headers.get("authorization").is_some_and(|text| text.starts_with(&whom)) {
        return reply(&stream, "403 Forbidden", &[], b"<Error><Code>AccessDenied</Code></Error>", true);
    }
    let kept = |mut bytes: Vec<u8>| {
        if matches!(fault, Fault::Damage | Fault::UndeletableDamage { .. }) && bytes.len() > 4096 {
            let at = if fault == (Fault::UndeletableDamage { is_at_start: true }) { 0 } else { bytes.len() / 2 };
            bytes[at] ^= 1;
        }
        bytes::Bytes::from(bytes)
    };
    let etag = ("ETag", "\"an-etag\"".to_owned());
    let id = query.get("uploadId").cloned();
    let ok = |text: String| reply(&stream, "200 OK", &[], text.as_bytes(), true);
    match (method.as_str(), id) {
        ("POST", None) if query.contains_key("uploads") => {
            let mut state = lock(state);
            state.next += 1;
            let id = state.next.to_string();
            state.uploads.insert(id.clone(), BTreeMap::new());
            ok(format!("<InitiateMultipartUploadResult><UploadId>{id}</UploadId></InitiateMultipartUploadResult>"))
        }
        ("PUT", Some(id)) => {
            let number: usize = query["partNumber"].parse().unwrap();
            match lock(state).uploads.get_mut(&id) {
                Some(parts) => drop(parts.insert(number, body)),
                // The upload was aborted meanwhile.
                None => return reply(&stream, "404 Not Found", &[], b"<Error><Code>NoSuchUpload</Code></Error>", true),
            }
            reply(&stream, "200 OK", &[etag], b"", true)
        }
        ("POST", Some(id)) => {
            let mut state = lock(state);
            let Some(parts) = state.uploads.remove(&id) else {
                return reply(&stream, "404 Not Found", &[], b"<Error><Code>NoSuchUpload</Code></Error>", true);
            };
            let named = between(std::str::from_utf8(&body).unwrap(), "<PartNumber>", "</PartNumber>").len();
            assert_eq!(named, parts.len());
            // All parts but the last have the same size, which some stores require.
            let sizes: Vec<usize> = parts.values().map(Vec::len).collect();
            assert!(sizes[..sizes.len() - 1].iter().all(|size| *size == 8 << 20), "{sizes:?}");
            let whole = kept(parts.into_values().flatten().collect());
            state.objects.insert(key, whole);
            ok("<CompleteMultipartUploadResult><ETag>\"an-etag\"</ETag></CompleteMultipartUploadResult>".into())
        }
        ("DELETE", Some(id)) => {
            lock(state).uploads.remove(&id);
            reply(&stream, "204 No Content", &[], b"", true)
        }
        ("PUT", None) => {
            lock(state).objects.insert(key, kept(body));
            reply(&stream, "200 OK", &[etag], b"", true)
        }
        ("DELETE", None) => {
            lock(state).objects.remove(&key);
            reply(&stream, "204 No Content", &[], b"", true)
        }
        // Like some S3-compatible stores, this one has no bulk delete.
        ("POST", None) => reply(&stream, "501 Not Implemented", &[], b"", true),
        ("GET", None) if query.contains_key("list-type") => {
            let (size, delay) = lock(state).pages.unwrap_or((PAGE, Duration::ZERO));
            std::thread::sleep(delay);
            ok(page(&mut lock(state), &query, size))
        }
        _ => {
            let Some(bytes) = lock(state).objects.get(&key).cloned() else {
                return reply(&stream, "404 Not Found", &[], b"<Error><Code>NoSuchKey</Code></Error>", method != "HEAD");
            };
            let mut known = vec![etag, ("Last-Modified", "Mon, 23 Nov 2026 12:00:00 GMT".to_owned())];
            let range = headers.get("range").and_then(|text| text.strip_prefix("bytes=")?.split_once('-'));
            let Some((from, to)) = range else { return reply(&stream, "200 OK", &known, &bytes, method != "HEAD") };
            if fault == Fault::Frozen {
                return reply(&stream, "403 Forbidden", &[], b"<Error><Code>InvalidObjectState</Code></Error>", true);
            }
            let (from, size): (usize, usize) = (from.parse().unwrap(), bytes.len());
            if from >= size {
                return reply(&stream, "416 Range Not Satisfiable", &[], b"<Error><Code>InvalidRange</Code></Error>", true);
            }
            lock(state).continued_reads += usize::from(from > 0);
            let to = to.parse::<usize>().unwrap().min(size.saturating_sub(1));
            known.push(("Content-Range", format!("bytes {from}-{to}/{size}")));
            if to - from > 4096 && is_cut() {
                let mut stream = &stream;
                write!(stream, "HTTP/1.1 206 Partial Content\r\nContent-Length: {}\r\n", to + 1 - from)?;
                known.iter().try_for_each(|(name, value)| write!(stream, "{name}: {value}\r\n"))?;
                write!(stream, "\r\n")?;
                stream.write_all(&bytes[from..from + (to - from) / 2])?;
                return stream.shutdown(Shutdown::Both);
            }
            reply(&stream, "206 Partial Content", &known, &bytes[from..=to], true)
        }
    }
}

/// One page of a listing, with up to `size` objects and folders.
fn page(state: &mut State, query: &BTreeMap<String, String>, size: usize) -> String {
    let prefix = query.get("prefix").cloned().unwrap_or_default();
    let mut after = query.get("continuation-token").or(query.get("start-after")).unwrap_or(&prefix).max(&prefix).clone();

    let mut objects = String::new();
    let mut folders = String::new();
    let mut more = String::new();
    for count in 0.. {
        let next = state.objects.range::<String, _>((Bound::Excluded(&after), Bound::Unbounded)).next();
        let Some((key, bytes)) = next.filter(|(key, _)| key.starts_with(&prefix)) else { break };
        if count == size {
            more = format!("<NextContinuationToken>{after}</NextContinuationToken>");
            break;
        }

        state.listed += 1;
        if query.contains_key("delimiter")
            && let Some((folder, _)) = key[prefix.len()..].split_once('/')
        {
            folders += &format!("<CommonPrefixes><Prefix>{prefix}{folder}/</Prefix></CommonPrefixes>");
            after = format!("{prefix}{folder}/~");
        } else {
            let modified = "<LastModified>2026-11-23T12:00:00.000Z</LastModified>";
            objects += &format!("<Contents><Key>{key}</Key>{modified}<Size>{}</Size></Contents>", bytes.len());
            after.clone_from(key);
        }
    }
    format!("<ListBucketResult>{objects}{folders}{more}</ListBucketResult>")
}

fn reply(mut stream: &TcpStream, status: &str, headers: &[(&str, String)], body: &[u8], with_body: bool) -> std::io::Result<()> {
    let mut head = format!("HTTP/1.1 {status}\r\nConnection: close\r\nContent-Length: {}\r\n", body.len());
    for (name, value) in headers {
        head += &format!("{name}: {value}\r\n");
    }
    head += "\r\n";
    stream.write_all(head.as_bytes())?;
    if with_body {
        stream.write_all(body)?;
    }
    Ok(())
}
