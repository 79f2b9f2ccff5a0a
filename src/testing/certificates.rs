//! Generates the test server's TLS files: a CA, and certificates for the members and for a client. On Linux the files are in memory, so a
//! killed process leaves nothing on disk.

use std::fs::File;

use crate::config::{TlsFiles, TransportSecurity};
use crate::error::{Error, Result};
use crate::system::TransientPath;

/// The TLS mode for client connections. The certificates are issued by a generated CA.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum TestTls {
    /// The members present certificates.
    Server,
    /// Clients need a certificate too. The generated client certificate identifies the user `root`.
    Mutual,
}

#[derive(Default)]
pub(super) struct Certificates {
    pub server: TransportSecurity,
    pub client: TlsFiles,
    /// Keeps the files open, because the paths in `server` and `client` are valid only that long.
    _files: Vec<(File, TransientPath)>,
}

impl Certificates {
    #[cfg(not(feature = "tls"))]
    pub fn generate(_: TestTls) -> Result<Certificates> {
        Err(Error::Config("TLS needs the cargo feature `tls`".into()))
    }

    #[cfg(feature = "tls")]
    pub fn generate(tls: TestTls) -> Result<Certificates> {
        use std::io::Write;

        use rcgen::{BasicConstraints, CertificateParams, CertifiedIssuer, DnType, IsCa, KeyPair, KeyUsagePurpose};

        let generate = || {
            let named = |name: &str| {
                let mut params = CertificateParams::new(["localhost".into(), "127.0.0.1".into()])?;
                params.distinguished_name.push(DnType::CommonName, name);
                params.use_authority_key_identifier_extension = true;
                Ok::<_, rcgen::Error>(params)
            };

            let mut params = named("quorate test CA")?;
            params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
            params.key_usages = vec![KeyUsagePurpose::KeyCertSign];
            let ca = CertifiedIssuer::self_signed(params, KeyPair::generate()?)?;

            let server = KeyPair::generate()?;
            let client = KeyPair::generate()?;
            let for_server = named("server")?.signed_by(&server, &ca)?;
            let for_client = named("root")?.signed_by(&client, &ca)?;
            Ok::<_, rcgen::Error>([ca.pem(), for_server.pem(), server.serialize_pem(), for_client.pem(), client.serialize_pem()])
        };
        let [ca, server_cert, server_key, client_cert, client_key] = generate().map_err(Error::failed)?;

        // `save` writes a file, keeps it open in `files`, and returns its path.
        let mut files = Vec::new();
        let mut save = |pem: String| {
            let (mut file, transient) = crate::system::transient_file("certificate")?;
            let path = transient.to_path_buf();
            file.write_all(pem.as_bytes()).map_err(|err| Error::io("write", &path, err))?;
            files.push((file, transient));
            Ok::<_, Error>(Some(path))
        };

        let mut client = TlsFiles { ca: save(ca)?, cert: None, key: None };
        let mut server = TransportSecurity { cert_file: save(server_cert)?, key_file: save(server_key)?, ..Default::default() };
        if tls == TestTls::Mutual {
            server.trusted_ca_file = client.ca.clone();
            server.client_cert_auth = true;
            client.cert = save(client_cert)?;
            client.key = save(client_key)?;
        }
        Ok(Certificates { server, client, _files: files })
    }
}
