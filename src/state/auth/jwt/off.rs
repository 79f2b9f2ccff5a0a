//! Stub for builds without the feature `tls`, which provides the cryptography. The JWT setting is rejected.

use crate::error::{Error, Result};

pub(super) enum Key {}

impl Key {
    pub fn open(_: &str, _: Option<&str>, _: Option<&str>) -> Result<Key> {
        Err(Error::Config("auth-token is jwt, but this build cannot sign tokens (the cargo feature `tls`); use simple".into()))
    }

    pub fn method(&self) -> &'static str {
        match *self {}
    }

    pub fn sign(&self, _: &[u8]) -> Result<Option<Vec<u8>>> {
        match *self {}
    }

    pub fn verify(&self, _: &[u8], _: &[u8]) -> bool {
        match *self {}
    }
}
