//! `quorate man`: the manual page in roff, generated from the same tables as `--help`.

use super::commands::{self, Command, FlagInfo};
use super::help::SYNTAX;

const EXIT_STATUS: &str = "0 after success, a shutdown by SIGTERM or SIGINT, or the member's removal from its cluster; 1 after a failure; \
                           2 if the configuration is invalid.";

pub(super) fn page() -> String {
    let commands = commands::all();
    let synopsis: Vec<String> = commands.iter().map(|command| text(&command.synopsis())).collect();
    let mut page = format!(".TH QUORATE 1 \"\" \"quorate {}\" \"User Commands\"\n.nh\n.ad l\n", env!("CARGO_PKG_VERSION"));
    page += ".SH NAME\nquorate \\- an etcd-v3-compatible key-value store\n";
    page += &format!(".SH SYNOPSIS\n{}.SH DESCRIPTION\n{}", synopsis.join(".br\n"), text(SYNTAX));
    page.extend(commands.iter().map(section));
    page + &format!(".SH EXIT STATUS\n{}.SH SEE ALSO\n.BR etcdctl (1)\n", text(EXIT_STATUS))
}

fn section(command: &Command) -> String {
    let is_server = command.name.is_empty();
    let title = if is_server { "OPTIONS".into() } else { format!("QUORATE {}", command.name.to_uppercase()) };
    let mut section = format!(".SH {title}\n{}", text(command.summary));
    for group in command.flags.chunk_by(|a, b| a.group == b.group) {
        section.extend(group.first().filter(|_| is_server).map(|flag| format!(".SS {}\n", flag.group)));
        section.extend(group.iter().map(flag));
    }
    section
}

fn flag(flag: &FlagInfo) -> String {
    let value = if flag.takes_value { r" \fIvalue\fR" } else { "" };
    let default = if flag.default.is_empty() { String::new() } else { format!(" Default: {}", flag.default) };
    format!(".TP\n\\fB\\-\\-{}\\fR{value}\n{}", flag.name.replace('-', r"\-"), text(&format!("{}{default}", flag.help)))
}

/// Escapes text as one literal roff line. A long word may break after a comma.
fn text(text: &str) -> String {
    let escaped = text.trim().replace('\\', r"\e").replace('-', r"\-").replace('\'', r"\(aq").replace('`', r"\(ga").replace(',', r",\:");
    format!("\\&{}\n", escaped.split_whitespace().collect::<Vec<_>>().join(" "))
}
