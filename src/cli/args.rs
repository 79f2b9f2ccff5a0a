//! Go-style argument syntax: one dash or two, `-flag value` or `-flag=value`, and a bare boolean flag for `true`.

use std::ffi::OsString;

use super::flag::{Flag, ValueKind};
use crate::error::{Error, Result};

/// One argument.
pub(super) enum Arg {
    Flag {
        /// The flag's name, without the leading dashes.
        name: String,
        /// The text after the equals sign, if any.
        value: Option<String>,
    },
    /// Anything else, including `-` and `--`.
    Word(String),
}

/// The remaining arguments.
pub(super) struct Args<I>(pub I);

impl<I: Iterator<Item = OsString>> Args<I> {
    pub fn next(&mut self) -> Result<Option<Arg>> {
        let Some(arg) = self.next_text()? else { return Ok(None) };
        let Some(body) = arg.strip_prefix("--").or_else(|| arg.strip_prefix('-')).filter(|body| !body.is_empty()) else {
            return Ok(Some(Arg::Word(arg)));
        };
        if body.starts_with(['-', '=']) {
            return Err(Error::Config(format!("{arg:?} is not a flag; write --flag value or --flag=value")));
        }
        let (name, value) = match body.split_once('=') {
            Some((name, value)) => (name, Some(value.to_owned())),
            None => (body, None),
        };
        Ok(Some(Arg::Flag { name: name.to_owned(), value }))
    }

    /// The next argument verbatim, even if it looks like a flag.
    pub fn next_text(&mut self) -> Result<Option<String>> {
        self.0.next().map(|arg| utf8(arg, "argument")).transpose()
    }

    /// Returns the value of a flag: the text after its equals sign if there is one, `true` for a bare boolean flag, and otherwise the next
    /// argument.
    pub fn value(&mut self, name: &str, kind: ValueKind, value: Option<String>) -> Result<String> {
        match value {
            Some(value) => Ok(value),
            None if matches!(kind, ValueKind::Bool | ValueKind::Any) => Ok("true".into()),
            None => self.next_text()?.ok_or_else(|| Error::Config(format!("flag --{name} needs a value"))),
        }
    }
}

/// Parses a command's flags and at most one positional argument. Returns `None` if help is requested.
pub(super) fn parse_command<'a, T: 'a>(
    command: &str,
    args: impl Iterator<Item = OsString>,
    flags: impl IntoIterator<Item = &'a Flag<T>> + Clone,
    settings: &mut T,
) -> Result<Option<Option<String>>> {
    let (mut args, mut operand) = (Args(args), None);
    while let Some(arg) = args.next()? {
        match arg {
            Arg::Word(word) if operand.is_none() && !word.is_empty() => operand = Some(word),
            Arg::Word(word) => return Err(Error::Config(format!("unexpected argument {word:?}; see `quorate {command} --help`"))),
            Arg::Flag { name, .. } if name == "help" || name == "h" => return Ok(None),
            Arg::Flag { name, value } => {
                let Some(flag) = flags.clone().into_iter().find(|flag| flag.name == name) else {
                    return Err(Error::Config(format!("unknown flag --{name}; see `quorate {command} --help`")));
                };
                let (source, value) = (format!("--{name}"), args.value(&name, flag.kind, value)?);
                flag.apply(settings, &source, &value)?;
                flag.check_supported(&source, &value)?;
            }
        }
    }
    Ok(Some(operand))
}

pub(super) fn utf8(text: OsString, what: &str) -> Result<String> {
    text.into_string().map_err(|text| Error::Config(format!("{what}: {:?} is not UTF-8", text.to_string_lossy())))
}
