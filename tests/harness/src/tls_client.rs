//! A TLS client for gRPC and HTTP/1.1, which exposes the errors of the handshake.

use std::io;
use std::net::SocketAddr;
use std::path::Path;
use std::sync::Arc;

use hyper_util::rt::TokioIo;
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::crypto::{CryptoProvider, verify_tls12_signature, verify_tls13_signature};
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName, UnixTime};
use rustls::{ClientConfig, DigitallySignedStruct, Error, RootCertStore, SignatureScheme};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio_rustls::TlsConnector;
use tokio_rustls::client::TlsStream;
use tonic::transport::{Channel, Endpoint};

use crate::certificates::{Ca, Signed};

#[derive(Clone)]
pub struct TlsClient {
    config: ClientConfig,
    address: SocketAddr,
}

impl TlsClient {
    /// Creates a client that trusts `ca`, and presents the certificate `identity` if given.
    pub fn new(address: SocketAddr, ca: &Ca, identity: Option<&Signed>) -> TlsClient {
        TlsClient::from_pem(address, &ca.pem, identity.map(|signed| (&*signed.cert, &*signed.key)))
    }

    /// Creates a client with the files of `quorate node credentials` in `dir`.
    pub fn with_credentials(address: SocketAddr, dir: &Path) -> TlsClient {
        let [ca, cert, key] = ["ca.crt", "client.crt", "client.key"].map(|name| std::fs::read_to_string(dir.join(name)).unwrap());
        TlsClient::from_pem(address, &ca, Some((&cert, &key)))
    }

    pub fn from_pem(address: SocketAddr, ca: &str, identity: Option<(&str, &str)>) -> TlsClient {
        let mut roots = RootCertStore::empty();
        roots.add(CertificateDer::from_pem_slice(ca.as_bytes()).unwrap()).unwrap();
        let builder = ClientConfig::builder_with_provider(Arc::new(rustls::crypto::ring::default_provider()));
        let builder = builder.with_safe_default_protocol_versions().unwrap().with_root_certificates(roots);
        let Some((cert, key)) = identity else { return TlsClient { config: builder.with_no_client_auth(), address } };
        let chain = vec![CertificateDer::from_pem_slice(cert.as_bytes()).unwrap()];
        TlsClient { config: builder.with_client_auth_cert(chain, PrivateKeyDer::from_pem_slice(key.as_bytes()).unwrap()).unwrap(), address }
    }

    /// Creates a client that accepts any certificate, for members with self-signed certificates.
    pub fn trusting(address: SocketAddr) -> TlsClient {
        let provider = Arc::new(rustls::crypto::ring::default_provider());
        let builder = ClientConfig::builder_with_provider(provider.clone()).with_safe_default_protocol_versions().unwrap();
        let config = builder.dangerous().with_custom_certificate_verifier(Arc::new(AnyCertificate(provider))).with_no_client_auth();
        TlsClient { config, address }
    }

    /// Connects, and offers `protocol` via ALPN.
    pub async fn connect(&self, protocol: &str) -> io::Result<TlsStream<TcpStream>> {
        let (stream, mut config) = (TcpStream::connect(self.address).await?, self.config.clone());
        stream.set_nodelay(true)?;
        config.alpn_protocols = vec![protocol.into()];
        TlsConnector::from(Arc::new(config)).connect(ServerName::try_from("localhost").unwrap(), stream).await
    }

    /// A channel that connects lazily, and reconnects as needed.
    pub fn channel(&self) -> Channel {
        let client = self.clone();
        Endpoint::from_static("https://localhost").connect_with_connector_lazy(tower::service_fn(move |_| {
            let client = client.clone();
            async move { client.connect("h2").await.map(TokioIo::new) }
        }))
    }

    /// All bytes that the server sends in response to `GET /health`. Fails if the server refuses the client, or omits close_notify.
    pub async fn health(&self) -> io::Result<String> {
        let (mut stream, mut response) = (self.connect("http/1.1").await?, String::new());
        stream.write_all(crate::http1::encode(&crate::http1::get("/health"), "").as_bytes()).await?;
        stream.read_to_string(&mut response).await.map(|_| response)
    }
}

/// Checks only that the server holds the private key of its certificate.
#[derive(Debug)]
struct AnyCertificate(Arc<CryptoProvider>);

impl ServerCertVerifier for AnyCertificate {
    fn verify_server_cert(
        &self,
        _: &CertificateDer<'_>,
        _: &[CertificateDer<'_>],
        _: &ServerName<'_>,
        _: &[u8],
        _: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        Ok(ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        cert: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        verify_tls12_signature(message, cert, signature, &self.0.signature_verification_algorithms)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        cert: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        verify_tls13_signature(message, cert, signature, &self.0.signature_verification_algorithms)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.0.signature_verification_algorithms.supported_schemes()
    }
}
