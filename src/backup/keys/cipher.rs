//! Wraps the `age` crate. New keys are hybrids of ML-KEM-768 and X25519; plain X25519 keys are accepted too.

use std::io::{self, BufReader, Read, Write};
use std::path::Path;
use std::sync::Arc;

use age::secrecy::ExposeSecret;
use age::{DecryptError, Decryptor, Identity, Recipient, pq, x25519};

use crate::backup::format::BackupSource;
use crate::error::{Error, Result};

/// Encrypts the bytes written to it. The output is incomplete until `finish` is called.
pub(in crate::backup) type Encryptor<W> = age::stream::StreamWriter<W>;

#[derive(Clone)]
pub(super) struct Key {
    identity: Arc<dyn Identity + Send + Sync>,
    recipient: Arc<dyn Recipient + Send + Sync>,
}

impl Key {
    pub fn parse(line: &str) -> Option<Key> {
        if let Ok(identity) = line.parse::<pq::Identity>() {
            return Some(Key { recipient: Arc::new(identity.to_public()), identity: Arc::new(identity) });
        }
        let identity: x25519::Identity = line.parse().ok()?;
        Some(Key { recipient: Arc::new(identity.to_public()), identity: Arc::new(identity) })
    }

    pub fn encrypt<W: Write>(&self, output: W) -> io::Result<Encryptor<W>> {
        let recipients = std::iter::once(&*self.recipient as &dyn Recipient);
        age::Encryptor::with_recipients(recipients).map_err(io::Error::other)?.wrap_output(output)
    }
}

pub(super) fn write_new_key(output: &mut impl Write) -> io::Result<()> {
    writeln!(output, "{}", pq::Identity::generate().to_string().expose_secret())
}

pub(super) fn decrypt(keys: &[Key], source: BackupSource, path: &Path) -> Result<BackupSource> {
    let identities = keys.iter().map(|key| &*key.identity as &dyn Identity);
    let path = path.to_owned();
    match Decryptor::new_buffered(BufReader::new(source)).and_then(|decryptor| decryptor.decrypt(identities)) {
        Ok(reader) => Ok(Box::new(Decrypted(reader))),
        Err(DecryptError::NoMatchingKeys) => {
            Err(Error::Format { path, what: "it is encrypted with a key that is not in the key file".into() })
        }
        Err(DecryptError::Io(err)) if err.kind() != io::ErrorKind::UnexpectedEof => Err(Error::io("read", path, err)),
        Err(_) => Err(Error::Corrupt { path, offset: None, what: "the header of its encryption is invalid".into() }),
    }
}

/// Reports all damage as `InvalidData`.
struct Decrypted<R>(R);

impl<R: Read> Read for Decrypted<R> {
    fn read(&mut self, out: &mut [u8]) -> io::Result<usize> {
        self.0.read(out).map_err(|err| match err.kind() {
            io::ErrorKind::InvalidData | io::ErrorKind::UnexpectedEof => {
                io::Error::new(io::ErrorKind::InvalidData, "its encrypted data is truncated or altered")
            }
            _ => err,
        })
    }
}
