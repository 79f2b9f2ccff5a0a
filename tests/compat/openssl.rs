//! Generates keys and certificates with the `openssl` command.

use std::path::{Path, PathBuf};
use std::process::Command;

/// The inputs for one certificate.
#[derive(Clone, Debug)]
pub struct Spec {
    /// A curve, `ed25519`, or `rsa` with a size.
    pub key: &'static str,
    /// The lines of an extension file. If empty, the certificate is X.509 version 1.
    pub extensions: &'static str,
    /// Further options of `openssl x509`.
    pub options: &'static str,
}

pub const CA: Spec = Spec { key: "P-256", extensions: "basicConstraints=critical,CA:TRUE", options: "" };
pub const LEAF: Spec = Spec { key: "P-256", extensions: "subjectAltName=DNS:localhost,IP:127.0.0.1", options: "" };

/// A directory with one key of each kind, and any number of certificates.
pub struct Pki {
    dir: tempfile::TempDir,
    count: usize,
}

#[derive(Clone)]
pub struct Issued {
    pub certificate: PathBuf,
    pub key: PathBuf,
}

impl Pki {
    pub fn new() -> Pki {
        Pki { dir: tempfile::tempdir().unwrap(), count: 0 }
    }

    pub fn path(&self, name: &str) -> PathBuf {
        self.dir.path().join(name)
    }

    /// Runs `openssl` in the directory.
    pub fn openssl(&self, args: &str) {
        let output = Command::new("openssl").args(args.split_whitespace()).current_dir(&self.dir).output().unwrap();
        assert!(output.status.success(), "openssl {args}: {}", String::from_utf8_lossy(&output.stderr));
    }

    fn key(&self, kind: &str) -> PathBuf {
        let path = self.path(&format!("{kind}.key"));
        if !path.exists() {
            let algorithm = match kind.strip_prefix("rsa") {
                Some(bits) => format!("RSA -pkeyopt rsa_keygen_bits:{bits}"),
                None if kind == "ed25519" => kind.into(),
                None => format!("EC -pkeyopt ec_paramgen_curve:{kind}"),
            };
            self.openssl(&format!("genpkey -algorithm {algorithm} -out {kind}.key"));
            self.openssl(&format!("pkey -in {kind}.key -pubout -out {kind}.pub"));
        }
        path
    }

    /// Issues a certificate with a unique subject; without an issuer it is self-signed.
    pub fn issue(&mut self, spec: &Spec, issuer: Option<&Issued>) -> Issued {
        self.count += 1;
        let (number, key) = (self.count, self.key(spec.key));
        std::fs::write(self.path("extensions"), spec.extensions).unwrap();
        let extensions = if spec.extensions.is_empty() { "" } else { "-extfile extensions" };
        let signer = match issuer {
            Some(issuer) => format!("-force_pubkey {}.pub -CA {} -CAkey {}", spec.key, issuer.certificate.display(), issuer.key.display()),
            None => format!("-key {}.key", spec.key),
        };
        let serial = if spec.options.contains("-set_serial") { String::new() } else { format!("-set_serial {number}") };
        self.openssl(&format!("x509 -new -subj /CN=c{number} {serial} -out {number}.crt {signer} {extensions} {}", spec.options));
        Issued { certificate: self.path(&format!("{number}.crt")), key }
    }

    /// Concatenates `files` into a new file, and returns its path.
    pub fn join<'a>(&mut self, files: impl IntoIterator<Item = &'a Path>) -> PathBuf {
        self.count += 1;
        let path = self.path(&format!("{}.pem", self.count));
        std::fs::write(&path, files.into_iter().map(|file| std::fs::read_to_string(file).unwrap()).collect::<String>()).unwrap();
        path
    }
}
