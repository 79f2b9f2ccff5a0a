//! The keys that encrypt backups. A key file is an identity file of [age](https://age-encryption.org), and an encrypted object is an
//! ordinary age file, so the standard tools can read both.
//!
//! # Invariants
//! - The first key of the file encrypts, and all of them decrypt.
//! - An object whose name ends with [`ENCRYPTED`] is never read as plain text.
//! - No error quotes the content of the key file.
//!
//! # Caveats
//! - age does not authenticate the sender: anyone who has the public key can forge a backup. The public key is therefore never printed or
//!   stored.

use std::io::{self, Cursor, Read, Write};
use std::path::Path;

use super::format::BackupSource;
use super::owner::Owner;
use crate::config::BackupConfig;
use crate::error::{Error, Result};
use crate::storage::files;
use crate::util::small_file::read_text;

#[cfg(feature = "encryption")]
mod cipher;
#[cfg(not(feature = "encryption"))]
#[path = "keys/off.rs"]
mod cipher;

pub(super) use cipher::Encryptor;
use cipher::Key;
use sha2::{Digest, Sha256};

/// The suffix of an encrypted object's name.
pub(super) const ENCRYPTED: &str = ".age";

/// Why a process without a key writes no data beside encrypted backups.
pub(super) const FORGOTTEN_KEY: &str =
    "the store has encrypted backups, but no key file is set, so no backup is made; set the key file, or move those backups away";

/// The first bytes of an age file (`MAGIC`), and the start of the last line of its header (`HEADER_END`).
const MAGIC: &[u8] = b"age-encryption.org/";
const HEADER_END: &[u8] = b"\n--- ";

/// Maximum size of an age header, enough for 40 recipients. A longer one counts as damage, because the library sets no limit.
const HEADER_BYTES_MAX: u64 = 64 << 10;

/// Maximum size of a key file. A larger one is refused.
const FILE_BYTES_MAX: u64 = 1 << 20;

/// The keys of a key file; none if backups are not encrypted.
#[derive(Clone, Default)]
pub(super) struct Keys {
    keys: Vec<Key>,
    /// A short hash of each secret, by which servers compare their key files.
    pub ids: Vec<u64>,
}

impl Keys {
    /// Reads a key file, if there is one.
    ///
    /// # Errors
    /// `Config` if the file is unreadable or invalid, or if this build cannot encrypt; `Io` during a temporary shortage of file
    /// descriptors.
    pub fn load(file: Option<&Path>) -> Result<Keys> {
        let Some(file) = file else { return Ok(Keys::default()) };
        BackupConfig::check_key_file(file)?;
        let invalid = |why: String| Error::Config(format!("the key file of backups, {}, {why}", file.display()));

        let unreadable = |err| Error::io("read", file, err).unless_shortage(|err| invalid(format!("cannot be read: {err}")));
        let text = read_text(file, FILE_BYTES_MAX).map_err(unreadable)?;
        Keys::parse(&text).map_err(|why| invalid(format!("{why}; `quorate backup key FILE` creates a key file")))
    }

    fn parse(text: &str) -> Result<Keys, String> {
        let text = text.replace("\r\n", "\n");

        let mut keys = Vec::new();
        let mut ids = Vec::new();
        for (line, number) in text.split(['\n', '\r']).map(str::trim).zip(1..) {
            if !line.is_empty() && !line.starts_with('#') {
                keys.push(Key::parse(line).ok_or_else(|| format!("has something other than a secret key of age in line {number}"))?);
                let hash = Sha256::digest(format!("quorate backup key id {}", line.to_ascii_uppercase()));
                ids.extend(hash.first_chunk().copied().map(u64::from_be_bytes));
            }
        }
        if keys.is_empty() { Err("has no key".into()) } else { Ok(Keys { keys, ids }) }
    }

    pub fn encrypts(&self) -> bool {
        !self.keys.is_empty()
    }

    /// The subset with only the first key, which is the one that encrypts.
    pub fn current(&self) -> Keys {
        Keys { keys: Vec::from_iter(self.keys.first().cloned()), ids: Vec::from_iter(self.ids.first().copied()) }
    }

    /// Wraps `output`, so that everything written to it is encrypted. Fails if there is no key.
    pub fn encryptor<W: Write>(&self, output: W) -> io::Result<Encryptor<W>> {
        self.keys.first().ok_or_else(|| io::Error::other("there is no key"))?.encrypt(output)
    }

    /// Encrypts a whole object. Without a key, returns it unchanged.
    pub fn encrypt(&self, plain: Vec<u8>) -> io::Result<Vec<u8>> {
        if !self.encrypts() {
            return Ok(plain);
        }
        let mut encryptor = self.encryptor(Vec::with_capacity(plain.len() + HEADER_BYTES_MAX as usize))?;
        encryptor.write_all(&plain)?;
        encryptor.finish()
    }

    /// Returns a reader of an object's plain text. The object counts as encrypted if it starts with [`MAGIC`], or if `path` ends with
    /// [`ENCRYPTED`]; any other object is read as it is. Pass the reader's errors through [`as_damage`].
    ///
    /// # Errors
    /// `Format` if no key fits; `Corrupt` if the header is damaged; `Io`.
    pub fn decrypt(&self, mut source: BackupSource, path: &Path) -> Result<BackupSource> {
        let mut start = Vec::new();
        source.by_ref().take(HEADER_BYTES_MAX).read_to_end(&mut start).map_err(|err| Error::io("read", path, err))?;
        let is_encrypted = start.starts_with(MAGIC) || path.to_string_lossy().ends_with(ENCRYPTED);
        let has_header = is_encrypted && start.starts_with(MAGIC) && start.windows(HEADER_END.len()).any(|bytes| bytes == HEADER_END);
        let source = Box::new(Cursor::new(start).chain(source));

        if !is_encrypted {
            return Ok(source);
        }
        if !has_header {
            return Err(Error::Corrupt { path: path.to_owned(), offset: None, what: "it lacks the header of an encrypted file".into() });
        }
        if self.keys.is_empty() {
            let what = "it is encrypted, and no key file is set (--key-file for a command; --backup-key-file or KV_BACKUP_KEY_FILE \
                        for a server)"
                .into();
            return Err(Error::Format { path: path.to_owned(), what });
        }
        cipher::decrypt(&self.keys, source, path)
    }
}

/// Turns a failed decryption, which a reader can only report as an I/O error, into `Corrupt`.
pub(super) fn as_damage(error: Error) -> Error {
    match error {
        Error::Io { path, source, .. } if source.kind() == io::ErrorKind::InvalidData => {
            Error::Corrupt { path, offset: None, what: source.to_string() }
        }
        error => error,
    }
}

/// Creates a file with a new key for [`BackupConfig::key_file`]. Only the file's owner can read it.
///
/// # Errors
/// `Config` if the file exists, or without the cargo feature `encryption`; `Io`.
pub fn create_key_file(path: impl AsRef<Path>) -> Result<()> {
    let path = path.as_ref();
    BackupConfig::check_key_file(path)?;
    let dir = files::parent_of(path);

    let write = || {
        let mut file = tempfile::NamedTempFile::new_in(dir)?;
        writeln!(file, "# A key for quorate's backups. They cannot be restored without it, so keep a copy outside the cluster.")?;
        cipher::write_new_key(&mut file)?;
        file.as_file().sync_all()?;
        file.persist_noclobber(path).map_err(|err| err.error)
    };
    write().map_err(|err| match err.kind() {
        io::ErrorKind::AlreadyExists => Error::Config(format!("{} exists, and backups may depend on it; name a new file", path.display())),
        _ => Error::io("write", path, err),
    })?;

    // If root has created the file, hand it to the directory's owner, so that a service that runs as that user can read it.
    Owner::of(dir).give(path);
    files::sync_dir(dir)
}

#[cfg(all(test, feature = "encryption"))]
mod tests {
    use super::*;

    fn new_key() -> String {
        let mut line = Vec::new();
        cipher::write_new_key(&mut line).unwrap();
        String::from_utf8(line).unwrap()
    }

    #[tokio::test]
    async fn shortage_is_not_blamed_on_the_key_file() {
        harness::in_own_process(async {
            let dir = tempfile::tempdir().unwrap();
            let file = dir.path().join("key");
            assert!(matches!(Keys::load(Some(&file)), Err(Error::Config(_))));
            std::fs::write(&file, new_key()).unwrap();
            assert!(harness::without_descriptors(|| Keys::load(Some(&file))).is_err_and(|error| error.is_shortage()));
        })
        .await;
    }

    fn decrypt(keys: &Keys, bytes: &[u8]) -> Result<Vec<u8>> {
        let path = Path::new("object.age");
        let mut plain = Vec::new();
        let read = keys.decrypt(Box::new(Cursor::new(bytes.to_vec())), path)?.read_to_end(&mut plain);
        read.map(|_| plain).map_err(|err| as_damage(Error::io("read", path, err)))
    }

    #[test]
    fn first_key_encrypts_and_all_decrypt() {
        let [old, new] = [new_key(), new_key()];
        let both = Keys::parse(&format!("{new}{old}")).unwrap();
        let old = Keys::parse(&old).unwrap();

        assert_eq!(decrypt(&both, &old.encrypt(b"text".into()).unwrap()).unwrap(), b"text");
        let newer = both.encrypt(b"text".into()).unwrap();
        assert_eq!(decrypt(&both.current(), &newer).unwrap(), b"text");
        assert!(matches!(decrypt(&old, &newer), Err(Error::Format { .. })));
        assert!(matches!(decrypt(&Keys::default(), &newer), Err(Error::Format { .. })));
    }

    #[test]
    fn truncated_or_plain_object_is_damaged() {
        let keys = Keys::parse(&new_key()).unwrap();
        let whole = keys.encrypt(vec![7; 100]).unwrap();
        for bytes in
            [&b""[..], b"plain text", &whole[..100], &whole[..whole.len() - 120], &whole[..whole.len() - 116], &whole[..whole.len() - 1]]
        {
            assert!(matches!(decrypt(&keys, bytes), Err(Error::Corrupt { .. })), "{} bytes", bytes.len());
        }
    }

    #[test]
    fn key_file_may_come_from_any_editor() {
        let clean = format!("# caf\u{e9}\n{}", new_key());
        let utf16: Vec<u8> = format!("\u{feff}{clean}").encode_utf16().flat_map(u16::to_le_bytes).collect();
        let texts = [format!("\u{feff}{clean}"), clean.replace('\n', " \r\n\r\n"), clean.replace('\n', "\r"), clean.trim().into()];
        for bytes in texts.map(String::into_bytes).into_iter().chain([utf16]) {
            let file = tempfile::NamedTempFile::new().unwrap();
            std::fs::write(&file, bytes).unwrap();
            assert_eq!(Keys::load(Some(file.path())).unwrap().ids, Keys::parse(&clean).unwrap().ids);
        }

        let error = Keys::parse(&clean[..clean.len() - 2]).err().unwrap();
        assert!(error.contains("line 2"), "{error}");
        assert!(!error.contains("AGE-SECRET"), "{error}");
    }

    #[test]
    #[allow(deprecated, reason = "older age tools generate only this kind of key")]
    fn plain_x25519_key_is_accepted() {
        use age::secrecy::ExposeSecret;

        let keys = Keys::parse(age::x25519::Identity::generate().to_string().expose_secret()).unwrap();
        assert_eq!(decrypt(&keys, &keys.encrypt(b"text".into()).unwrap()).unwrap(), b"text");
    }

    #[test]
    fn other_file_is_neither_overwritten_nor_taken_for_a_key_file() {
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("key");
        std::fs::write(&file, vec![b'#'; FILE_BYTES_MAX as usize + 1]).unwrap();
        assert!(matches!(create_key_file(&file), Err(Error::Config(why)) if why.contains("name a new file")));
        assert!(matches!(Keys::load(Some(&file)), Err(Error::Config(why)) if why.contains("is larger than")));
        assert!(matches!(create_key_file(dir.path().join("missing/key")), Err(Error::Io { .. })));
    }

    #[test]
    fn error_of_the_store_passes_through_the_encryption() {
        use crate::backup::store::{BackupInfo, BackupWriter, encrypting};

        /// Has room for this many bytes.
        struct SmallDisk(usize);

        impl BackupWriter for SmallDisk {
            fn write(&mut self, bytes: &[u8]) -> Result<()> {
                self.0 = self.0.checked_sub(bytes.len()).ok_or_else(|| Error::io("write", "disk", io::ErrorKind::StorageFull.into()))?;
                Ok(())
            }

            fn finish(self: Box<Self>, _: i64, _: &tokio_util::sync::CancellationToken) -> Result<BackupInfo> {
                Err(Error::Stopped)
            }
        }

        let mut writer = encrypting(Box::new(SmallDisk(10_000)), &Keys::parse(&new_key()).unwrap()).unwrap();
        let written = writer.write(&vec![0; 200_000]);
        assert!(matches!(&written, Err(Error::Io { source, .. }) if source.kind() == io::ErrorKind::StorageFull), "{written:?}");
    }
}
