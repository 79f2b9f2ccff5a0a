//! Takes the place of the cipher without the cargo feature `encryption`. A key file is refused, so no key can exist.

use std::io::{self, Write};
use std::marker::PhantomData;
use std::path::Path;

use crate::backup::format::BackupSource;
use crate::error::{Error, Result};

#[derive(Clone)]
pub(super) enum Key {}

impl Key {
    pub fn parse(_: &str) -> Option<Key> {
        None
    }

    pub fn encrypt<W>(&self, _: W) -> io::Result<Encryptor<W>> {
        match *self {}
    }
}

pub(in crate::backup) struct Encryptor<W>(Key, PhantomData<W>);

impl<W> Encryptor<W> {
    pub fn finish(self) -> io::Result<W> {
        match self.0 {}
    }
}

impl<W> Write for Encryptor<W> {
    fn write(&mut self, _: &[u8]) -> io::Result<usize> {
        match self.0 {}
    }

    fn flush(&mut self) -> io::Result<()> {
        match self.0 {}
    }
}

pub(super) fn write_new_key(_: &mut impl Write) -> io::Result<()> {
    Err(io::ErrorKind::Unsupported.into())
}

pub(super) fn decrypt(_: &[Key], _: BackupSource, path: &Path) -> Result<BackupSource> {
    Err(Error::io("decrypt", path, io::ErrorKind::Unsupported.into()))
}
