//! `quorate man`: one manual page for all commands, assembled from the sections that clap_mangen renders for each.

use std::io;

use clap::Command;
use clap_mangen::Man;
use clap_mangen::roff::{Roff, roman};

use super::commands;

const EXIT_STATUS: &str = "0 after success, a shutdown by SIGTERM or SIGINT, or the member's removal from its cluster; 1 after a failure; \
                           2 if the configuration is invalid. `quorate status` exits with 1 if the cluster has a problem, and \
                           with 2 if nothing answers.";

pub(super) fn page() -> String {
    let mut root = commands::tree();
    root.build();
    let man = Man::new(root.clone()).title("QUORATE").source(concat!("quorate ", env!("CARGO_PKG_VERSION"))).manual("User Commands");
    // In roff, `.nh` turns hyphenation off, and `.ad l` aligns the text to the left.
    let mut page = render(|out| man.render_title(out)) + ".nh\n.ad l\n" + &render(|out| man.render_name_section(out));
    let commands = runnable(&root);
    let synopses = commands.iter().map(|command| synopsis(command)).collect::<Vec<_>>().join(".br\n");
    page += &format!(".SH SYNOPSIS\n{}.br\n{synopses}", Roff::new().text([roman("quorate [OPTIONS]")]).render());
    page += &render(|out| man.render_description_section(out).and_then(|()| man.render_options_section(out)));
    for command in commands {
        let man = Man::new(command.clone());
        let sections = render(|out| man.render_description_section(out).and_then(|()| man.render_options_section(out)));
        let title = command.get_bin_name().unwrap_or_default().to_uppercase();
        // Each command is a section (`.SH`), so its own sections become subsections (`.SS`).
        page += &format!(".SH {title}\n{}{}", synopsis(command), sections.replace("\n.SH ", "\n.SS "));
    }
    page += &Roff::new().control("SH", ["EXIT STATUS"]).text([roman(EXIT_STATUS)]).render();
    // roff's `\:` lets a long default value break after a comma.
    page.replace(",\"", ",\\:\"") + ".SH SEE ALSO\n.BR etcdctl (1)\n"
}

/// The descendants of a command that have no subcommands. The command `help` is left out.
fn runnable(parent: &Command) -> Vec<&Command> {
    let commands = parent.get_subcommands().filter(|command| command.get_name() != "help");
    commands.flat_map(|command| if command.has_subcommands() { runnable(command) } else { vec![command] }).collect()
}

fn synopsis(command: &Command) -> String {
    let usage = command.clone().render_usage().to_string();
    Roff::new().text([roman(usage.trim_start_matches("Usage: "))]).render()
}

fn render(section: impl FnOnce(&mut dyn io::Write) -> io::Result<()>) -> String {
    let mut text = Vec::new();
    // Writing to a Vec cannot fail.
    let _ = section(&mut text);
    String::from_utf8_lossy(&text).into_owned()
}
