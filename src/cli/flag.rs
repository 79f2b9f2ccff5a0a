//! Flag definitions and value parsers. The flag tables are in `server_flags`, and in the module of each command.

use std::path::PathBuf;

use clap::builder::NonEmptyStringValueParser;
use clap::{Arg, ArgAction};

pub(super) use crate::config::value::boolean;
use crate::config::{Url, parse_duration, parse_url, without_user};
use crate::error::{Error, Result};

/// The result of parsing a value. The error is a clause that is appended to "invalid value ... for ...:".
pub(super) type Parsed<T = ()> = Result<T, String>;

/// The type of a flag's value.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum ValueKind {
    /// `true` or `false`; on the command line the bare flag means `true`.
    Bool,
    /// An integer.
    Number,
    /// A number of bytes, with an optional unit.
    Size,
    /// A duration in Go's notation. A configuration file may also give it as an integer number of nanoseconds.
    Duration,
    /// A string.
    Text,
    /// A quantity that is kept as a string, such as `5m` or `1000`. A configuration file may also give it as an integer.
    Amount,
    /// Comma-separated strings. A configuration file may also give them as a list.
    List,
    /// Any value, for a flag that etcd also ignores; on the command line the value is optional.
    Any,
}

/// The effect of a flag on the settings; `T` is the settings type.
pub(super) enum FlagEffect<T> {
    /// The flag is an instruction rather than a setting: version or config-file.
    Command,
    /// Parses the value and stores it in the settings.
    Set(fn(&mut T, &str) -> Parsed),
    /// Accepts the value silently. The string explains why the flag has no effect and no feature is lost.
    Accepted(#[allow(dead_code, reason = "documents the table")] &'static str),
    /// Ignores the value with a warning. The string gives the reason.
    Ignored(&'static str),
    /// Rejects any value other than the default. The string gives the reason.
    Unsupported(&'static str),
}

/// A flag.
pub(super) struct Flag<T> {
    pub name: &'static str,
    pub kind: ValueKind,
    /// The default, as it would be written on the command line. If the flag's parser replaces an empty value with a fixed one, such as
    /// `http://localhost:2379`, this field holds the fixed value.
    pub default: &'static str,
    /// The help text. It is empty for a flag that the help does not describe.
    pub help: &'static str,
    /// The heading in the help.
    pub group: &'static str,
    pub effect: FlagEffect<T>,
}

/// A flag that stores its parsed value in a field: `set!(group, name, kind, default, help, field = parser)`.
macro_rules! set {
    ($group:expr, $name:literal, $kind:expr, $default:literal, $help:literal, $($field:ident).+ = $parse:expr) => {
        Flag {
            name: $name,
            kind: $kind,
            default: $default,
            help: $help,
            group: $group,
            effect: FlagEffect::Set(|settings, value| {
                settings.$($field).+ = $parse(value)?;
                Ok(())
            }),
        }
    };
}
pub(super) use set;

/// Declares flags that have no help text, in groups of the form `effect, kind, "default": "name" "name";`.
macro_rules! undescribed {
    ($($effect:expr, $kind:expr, $default:literal: $($name:literal)+;)*) => {
        &[$($(Flag { name: $name, kind: $kind, default: $default, help: "", group: "", effect: $effect }),+),*]
    };
}
pub(super) use undescribed;

/// A flag without effect that users of etcd often set, so the help explains it.
pub(super) const fn accepted<T>(
    group: &'static str,
    name: &'static str,
    kind: ValueKind,
    default: &'static str,
    help: &'static str,
) -> Flag<T> {
    Flag { name, kind, default, help, group, effect: FlagEffect::Accepted(help) }
}

pub(super) const fn unsupported<T>(name: &'static str, kind: ValueKind, default: &'static str, why: &'static str) -> Flag<T> {
    Flag { name, kind, default, help: "", group: "", effect: FlagEffect::Unsupported(why) }
}

impl<T> Flag<T> {
    /// Parses a value, and stores it if the flag is a setting. `source` is the flag, variable or key as the user wrote it.
    pub fn apply(&self, settings: &mut T, source: &str, value: &str) -> Result<()> {
        match self.effect {
            // etcd accepts negative durations. They count as zero.
            FlagEffect::Set(set) => set(settings, if self.kind.is_negative_duration(value) { "0" } else { value }),
            _ => self.kind.check(value),
        }
        .map_err(|why| invalid(source, value, &why))
    }

    /// # Errors
    /// `Config` if the flag is not supported, and does not have its default value.
    pub fn check_supported(&self, source: &str, value: &str) -> Result<()> {
        match self.effect {
            FlagEffect::Unsupported(why) if !self.is_default(value) => Err(Error::Config(format!("{source} must not be set: {why}"))),
            _ => Ok(()),
        }
    }

    pub fn is_default(&self, value: &str) -> bool {
        self.kind.same(value, self.default)
    }
}

/// The error for an invalid value of a flag, variable or key.
pub(super) fn invalid(source: &str, value: &str, why: &str) -> Error {
    // A URL may contain a password.
    Error::Config(format!("invalid value {:?} for {source}: {why}", without_user(value)))
}

/// The flags as clap's arguments. Those without a help text are hidden.
pub(super) fn args<T>(flags: &[Flag<T>]) -> impl Iterator<Item = Arg> {
    flags.iter().map(|flag| {
        let arg = flag.kind.arg(flag.name).default_value(Some(flag.default).filter(|default| !default.is_empty()));
        if flag.help.is_empty() { arg.hide(true) } else { arg.help(flag.help).help_heading(flag.group) }
    })
}

/// A required positional argument.
pub(super) fn operand(name: &'static str, help: &'static str) -> Arg {
    Arg::new(name).help(help).required(true).value_parser(NonEmptyStringValueParser::new())
}

/// Lists the flags' names on one indented line, for the help.
pub(super) fn names<'a, T: 'a>(flags: impl IntoIterator<Item = &'a Flag<T>>) -> String {
    flags.into_iter().fold(" ".into(), |list, flag| format!("{list} --{}", flag.name))
}

impl ValueKind {
    /// A clap argument for a flag of this kind. It may be repeated.
    pub fn arg(self, name: impl Into<clap::builder::Str>) -> Arg {
        let (value_name, is_optional) = match self {
            ValueKind::Bool => ("BOOL", true),
            ValueKind::Any => ("VALUE", true),
            ValueKind::Number => ("NUMBER", false),
            ValueKind::Size => ("SIZE", false),
            ValueKind::Duration => ("DURATION", false),
            ValueKind::List => ("LIST", false),
            ValueKind::Text | ValueKind::Amount => ("VALUE", false),
        };
        let name = name.into();
        let arg = Arg::new(&name).long(name).value_name(value_name).action(ArgAction::Append);
        // An optional value must be attached with `=`, so that a bare flag does not take the next argument as its value.
        if is_optional { arg.num_args(0..=1).require_equals(true).default_missing_value("true") } else { arg.allow_hyphen_values(true) }
    }

    /// Checks that the value is well-formed, for a flag that ignores its value.
    pub fn check(self, value: &str) -> Parsed {
        match self {
            ValueKind::Bool => boolean(value).map(drop),
            ValueKind::Number => int::<i128>(value).map(drop),
            ValueKind::Size => size::<i128>(value).map(drop),
            // etcd accepts negative durations.
            ValueKind::Duration => parse_duration(value.strip_prefix('-').unwrap_or(value)).map(drop),
            ValueKind::Text | ValueKind::Amount | ValueKind::List | ValueKind::Any => Ok(()),
        }
    }

    pub fn is_negative_duration(self, value: &str) -> bool {
        self == ValueKind::Duration && value.strip_prefix('-').is_some_and(|positive| parse_duration(positive).is_ok())
    }

    /// Whether two values are equivalent.
    pub fn same(self, a: &str, b: &str) -> bool {
        match self {
            ValueKind::Bool => boolean(a).ok() == boolean(b).ok(),
            ValueKind::Number => int::<i128>(a).ok() == int::<i128>(b).ok(),
            ValueKind::Size => size::<i128>(a).ok() == size::<i128>(b).ok(),
            ValueKind::Duration => parse_duration(a).ok() == parse_duration(b).ok(),
            ValueKind::Text | ValueKind::Amount | ValueKind::List | ValueKind::Any => a.trim() == b.trim(),
        }
    }
}

/// A number of bytes: an [`int`] as in etcd, or a number with a unit.
pub(super) fn size<T: TryFrom<i128>>(value: &str) -> Parsed<T> {
    int(value).or_else(|_| crate::config::value::size(value))
}

/// A non-negative integer.
pub(super) fn uint<T: TryFrom<i128>>(value: &str) -> Parsed<T> {
    let wrong = || "it must be a non-negative integer in range".to_owned();
    if value.starts_with(['+', '-']) {
        return Err(wrong());
    }
    int(value).map_err(|_| wrong())
}

/// An integer as Go's flag package accepts it: decimal, or prefixed with 0x, 0o, 0 or 0b, with single underscores between digits.
pub(super) fn int<T: TryFrom<i128>>(value: &str) -> Parsed<T> {
    let wrong = || "it must be an integer in range".to_owned();
    let (negative, text) = match value.strip_prefix('-') {
        Some(rest) => (true, rest),
        None => (false, value.strip_prefix('+').unwrap_or(value)),
    };
    let lower = text.to_ascii_lowercase();
    let (radix, digits) = match lower.as_bytes() {
        [b'0', b'x', ..] => (16, lower.get(2..)),
        [b'0', b'o', ..] => (8, lower.get(2..)),
        [b'0', b'b', ..] => (2, lower.get(2..)),
        [b'0', _, ..] => (8, lower.get(1..)),
        _ => (10, Some(lower.as_str())),
    };
    let digits = digits.ok_or_else(wrong)?;
    // Go allows an underscore after the prefix, but not at the start of a decimal number, at the end, or twice in a row.
    let digits = if radix == 10 { digits } else { digits.strip_prefix('_').unwrap_or(digits) };
    if digits.starts_with(['_', '+', '-']) || digits.ends_with('_') || digits.contains("__") {
        return Err(wrong());
    }
    let plain: String = digits.chars().filter(|c| *c != '_').collect();
    let number = i128::from_str_radix(&plain, radix).map_err(|_| wrong())?;
    T::try_from(if negative { -number } else { number }).map_err(|_| wrong())
}

pub(super) fn text(value: &str) -> Parsed<String> {
    Ok(value.to_owned())
}

pub(super) fn path(value: &str) -> Parsed<Option<PathBuf>> {
    Ok((!value.is_empty()).then(|| value.into()))
}

pub(super) fn list(value: &str) -> Parsed<Vec<String>> {
    Ok(value.split(',').map(str::trim).filter(|text| !text.is_empty()).map(str::to_owned).collect())
}

/// Comma-separated URLs, sorted and deduplicated as in etcd.
pub(super) fn urls(value: &str) -> Parsed<Vec<Url>> {
    if value.trim().is_empty() {
        return Ok(Vec::new());
    }
    sorted(value.split(',').map(parse_url))
}

pub(super) fn sorted<T: Ord>(items: impl Iterator<Item = Parsed<T>>) -> Parsed<Vec<T>> {
    let mut items = items.collect::<Parsed<Vec<T>>>()?;
    items.sort();
    items.dedup();
    Ok(items)
}

/// Returns a parser that maps a name in `choices` to its value. `choices` may have an empty name, which the error does not list.
pub(super) fn one_of<T: Copy>(choices: &'static [(&str, T)]) -> impl Fn(&str) -> Parsed<T> {
    move |value| {
        let chosen = choices.iter().find(|(name, _)| *name == value).map(|(_, choice)| *choice);
        let names = || choices.iter().map(|(name, _)| *name).filter(|name| !name.is_empty()).collect::<Vec<_>>().join(", ");
        chosen.ok_or_else(|| format!("it must be one of: {}", names()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn values_are_parsed_as_in_go() {
        for (text, number) in [
            ("0", 0i64),
            ("5000", 5000),
            ("-1", -1),
            ("+7", 7),
            ("0x10", 16),
            ("0X1f", 31),
            ("0o17", 15),
            ("017", 15),
            ("0b101", 5),
            ("1_000", 1000),
            ("0x_ff", 255),
            ("9223372036854775807", i64::MAX),
            ("-9223372036854775808", i64::MIN),
        ] {
            assert_eq!(int::<i64>(text), Ok(number), "{text}");
        }
        for text in ["", "-", "+", "x", "1.5", "1e3", " 1", "1_", "_1", "1__0", "08", "0x", "--1", "0x-1", "9223372036854775808"] {
            assert!(int::<i64>(text).is_err(), "{text}");
        }
        for text in ["-0", "+0", "-5", "18446744073709551616"] {
            assert!(uint::<u64>(text).is_err(), "{text}");
        }
        assert_eq!(uint::<u32>("4294967295"), Ok(u32::MAX));
        assert!(uint::<u32>("4294967296").is_err());
        assert_eq!((boolean("T"), boolean("0")), (Ok(true), Ok(false)));
        assert!(boolean("yes").is_err() && boolean("").is_err());
    }
}
