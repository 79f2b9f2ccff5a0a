//! Golden tests and property tests for the parser.

use std::path::PathBuf;

use proptest::prelude::*;

use super::server_flags::{self, FLAGS, UNUSED_FLAGS};
use super::*;

/// Runs the scripts under `tests/scripts/cli`. A case is a title, the input, `---`, and the result:
///
/// ```text
/// a flag beats its variable
/// $ --name=from-flag --data-dir 'a b'
/// ENV ETCD_NAME=from-variable
/// FILE etcd.yml
/// | name: from-file
/// ---
/// name: "from-flag"
/// warning: environment variable ETCD_NAME is shadowed by flag --name
/// ```
///
/// Only settings that differ from the default are shown. With `UPDATE_SCRIPTS=1` the results are updated: review the diff.
#[test]
fn scripts() {
    let update = std::env::var_os("UPDATE_SCRIPTS").is_some();
    let dir = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/scripts/cli");
    let mut files: Vec<PathBuf> = std::fs::read_dir(&dir).unwrap().map(|entry| entry.unwrap().path()).collect();
    files.sort();
    assert!(!files.is_empty());
    for file in files {
        let text = std::fs::read_to_string(&file).unwrap();
        let cases: Vec<&str> = text.split("\n\n").map(str::trim).filter(|case| !case.is_empty()).collect();
        let run: Vec<String> = cases.iter().map(|case| run_case(case)).collect();
        if update {
            std::fs::write(&file, run.join("\n\n") + "\n").unwrap();
        } else {
            for (want, got) in cases.iter().zip(&run) {
                assert_eq!(want, got, "{}", file.display());
            }
        }
    }
}

fn run_case(case: &str) -> String {
    if case.starts_with('#') {
        return case.to_owned();
    }
    let given = case.split("\n---").next().unwrap();
    let mut args = Vec::new();
    let mut env = Vec::new();
    let mut file_name = None;
    let mut file = String::new();
    for line in given.lines().skip(1) {
        if let Some(rest) = line.strip_prefix('$') {
            args.extend(words(rest).into_iter().map(OsString::from));
        } else if let Some(rest) = line.strip_prefix("ENV ") {
            env.extend(words(rest).iter().map(|word| word.split_once('=').unwrap()).map(|(k, v)| (k.into(), v.into())));
        } else if let Some(name) = line.strip_prefix("FILE ") {
            file_name = Some(PathBuf::from(name));
        } else {
            file += line.strip_prefix("| ").or(line.strip_prefix('|')).unwrap_or_else(|| panic!("{line:?} in {case}"));
            file.push('\n');
        }
    }
    let read = |path: &Path| match file_name {
        Some(name) if name == path => Ok(file),
        _ => Err(io::Error::new(io::ErrorKind::NotFound, "no such file")),
    };
    let outcome = match parse(args, env, read) {
        Ok(Invocation::Print(text)) => format!("prints: {}", text.lines().next().unwrap_or_default()),
        Ok(Invocation::PrintLog(print)) => format!("{print:?}"),
        Ok(Invocation::Backup(command)) => format!("{command:?}"),
        Ok(Invocation::Restore(command)) => format!("{command:?}"),
        Ok(Invocation::Run(run)) => {
            let mut lines = differences(&run.config, &ServerSettings::default().config);
            lines.extend(differences(&run.log, &LogConfig::default()).into_iter().map(|line| format!("log {line}")));
            let kind = |note: &Note| if note.is_warning { "warning" } else { "info" };
            lines.extend(run.notes.iter().map(|note| format!("{}: {}", kind(note), note.text)));
            if lines.is_empty() { "all default".to_owned() } else { lines.join("\n") }
        }
        Ok(other) => panic!("no script expects {other:?}"),
        Err(error) => format!("error: {error}"),
    };
    format!("{given}\n---\n{outcome}")
}

/// Splits at spaces outside single quotes.
fn words(line: &str) -> Vec<String> {
    let mut words = Vec::new();
    let mut word = None::<String>;
    let mut quoted = false;
    for c in line.chars() {
        match c {
            '\'' => {
                quoted = !quoted;
                word.get_or_insert_default();
            }
            ' ' if !quoted => words.extend(word.take()),
            c => word.get_or_insert_default().push(c),
        }
    }
    words.extend(word);
    words
}

/// The fields that differ, as `Debug` formats them.
fn differences(left: &impl std::fmt::Debug, right: &impl std::fmt::Debug) -> Vec<String> {
    let fields = |value: &dyn std::fmt::Debug| {
        let mut fields: Vec<String> = Vec::new();
        for line in format!("{value:#?}").lines().filter(|line| line.starts_with("    ")) {
            let is_new = !line.starts_with("     ") && line.contains(": ");
            match fields.last_mut() {
                Some(field) if !is_new => field.push_str(line.trim()),
                _ => fields.push(line.trim().to_owned()),
            }
        }
        fields
    };
    let pairs = fields(left).into_iter().zip(fields(right));
    pairs.filter(|(left, right)| left != right).map(|(left, _)| left.trim_end_matches(',').replace(",]", "]").replace(",)", ")")).collect()
}

/// `tests/etcd-flags.txt` has the names of all flags of etcd 3.5 and 3.7.
#[test]
fn every_etcd_flag_is_known() {
    let names = include_str!("../../tests/etcd-flags.txt");
    let unknown: Vec<&str> = names.lines().filter(|name| !name.starts_with('#') && server_flags::find(name).is_none()).collect();
    assert_eq!(unknown, Vec::<&str>::new());
}

/// clap checks a command's definition only when the command is used.
#[test]
fn all_commands_are_well_defined() {
    commands::tree().debug_assert();
}

fn invocation(line: &str) -> Result<Invocation> {
    parse(words(line).into_iter().map(Into::into), [], |_| unreachable!())
}

#[test]
fn node_flags_may_come_anywhere_but_only_with_their_command() {
    let replace = |even_alive| NodeCommand::Replace { server: "a".into(), by: "b:1".into(), even_alive };
    for (line, expected) in [
        ("node replace a b:1", replace(false)),
        ("node --even-alive replace a b:1", replace(true)),
        ("node replace a --even-alive b:1", replace(true)),
        ("node list --json", NodeCommand::List { json: true }),
        ("node --json list", NodeCommand::List { json: true }),
        ("node credentials list --json", NodeCommand::ListCredentials { json: true }),
        ("node credentials ./list", NodeCommand::IssueCredentials { dir: "./list".into(), options: Default::default() }),
        ("node grow a b", NodeCommand::Grow(vec!["a".into(), "b".into()])),
    ] {
        assert!(matches!(invocation(line), Ok(Invocation::Node(command)) if command == expected), "{line}");
    }
    for (line, culprit) in [
        ("node grow", "<NODE>"),
        ("node remove a --json", "--json"),
        ("node", "rotate-ca"),
        ("node credentials", "<DIR>"),
        ("node credentials d --list", "--list"),
        ("node credentials list --name=a", "./list"),
        ("node credentials d --json", "--json"),
        ("node --even-alive remove a", "--even-alive"),
        ("embed now", "'now'"),
    ] {
        let error = invocation(line).err().unwrap().to_string();
        assert!(error.contains(culprit), "{line}: {error}");
    }
}

#[test]
fn standalone_settings_are_checked_together() {
    for (line, culprit) in [
        ("--restore=auto --backup-store=b", "initial-cluster-state"),
        ("--restore=auto --initial-cluster-state=auto", "backup-store"),
        ("--backup-continuous=5s", "backup-store"),
        ("--root-password-reset", "needs the new password"),
        ("--backup-store=b --backup-schedule=noon", "noon"),
        ("--initial-cluster-state=auto --discovery-srv=example.org", "discovery"),
        ("test-server -- --root-password=secret", "root password"),
    ] {
        let error = invocation(line).err().unwrap().to_string();
        assert!(error.contains(culprit), "{line}: {error}");
    }
}

#[test]
fn conflicting_flags_of_commands_are_rejected() {
    for (line, culprit) in [
        ("restore b --data-dir=d --latest --to-revision=5", "name different states"),
        ("import e --data-dir=d --latest", "use them with `quorate restore`"),
        ("grpc-proxy start --resolver-ttl=5", "set both or neither"),
        ("grpc-proxy start --resolver-ttl=5 --resolver-prefix=p --advertise-client-url=", "name the address to register"),
    ] {
        let error = invocation(line).err().unwrap().to_string();
        assert!(error.contains(culprit), "{line}: {error}");
    }
}

#[test]
fn test_server_takes_only_the_flags_of_a_plain_member() {
    for flags in ["--root-password-file=x", "--initial-cluster-state=auto"] {
        let error = invocation(&format!("test-server -- {flags}")).unwrap_err().to_string();
        assert!(error.contains("only to a standalone member"), "{flags}: {error}");
    }
}

#[test]
fn manual_page_has_a_section_for_each_runnable_command() {
    let Ok(Invocation::Print(page)) = invocation("man") else { panic!("not a text") };
    let sections: Vec<&str> = page.lines().filter_map(|line| line.strip_prefix(".SH ")).collect();
    for title in ["NAME", "SYNOPSIS", "OPTIONS", "QUORATE STATUS", "QUORATE BACKUP SAVE", "QUORATE NODE LIST", "SEE ALSO"] {
        assert_eq!(sections.iter().filter(|section| **section == title).count(), 1, "{title} in {sections:?}");
    }
    assert!(!sections.iter().any(|section| *section == "QUORATE BACKUP" || section.contains("HELP")), "{sections:?}");
}

#[test]
fn file_value_of_the_wrong_type_names_the_expected_form() {
    let parse_file = |text: &str| parse(["--config-file=x".into()], [], |_| Ok(text.into()));
    for (text, expected) in [
        ("quota-backend-bytes: true", "a size such as 512Mi"),
        ("grpc-keepalive-interval: 1.5", "a duration such as 5m30s"),
        ("auto-compaction-retention: [1]", "a string such as 5m"),
        ("listen-client-urls: {a: b}", "a comma-separated string"),
    ] {
        let error = parse_file(text).unwrap_err().to_string();
        assert!(error.contains(expected), "{text}: {error}");
    }

    let Ok(Invocation::Run(run)) = parse_file("quota-backend-bytes: 512Mi") else { panic!("not a server") };
    assert_eq!(run.config.quota_backend_bytes, 512 << 20);
}

#[test]
fn negative_retention_turns_compaction_off() {
    let Ok(Invocation::Run(run)) = invocation("--auto-compaction-retention=-5m") else { panic!("not a server") };
    assert_eq!(run.config.auto_compaction().unwrap(), None);
    assert!(run.notes.iter().any(|note| note.is_warning && note.text.starts_with("auto-compaction-retention is")));
}

#[test]
fn root_password_applies_beside_a_configuration_file_and_is_not_shown() {
    let env = [("ETCD_ROOT_PASSWORD".into(), "hunter2".into())];
    let parsed = parse(["--config-file=x".into()], env, |_| Ok("name: a".into()));
    let Ok(Invocation::Run(run)) = parsed else { panic!("not a server") };
    assert!(!format!("{run:?}").contains("hunter2"));
    assert_eq!(run.standalone.root_password.unwrap().0, "hunter2");
}

#[test]
fn test_server_passes_flags_to_its_members() {
    let Ok(Invocation::TestServer(command)) = invocation("test-server -members 3 -- -max-txn-ops 7") else { panic!("not a test server") };
    assert_eq!((command.members, command.config.max_txn_ops), (3, 7));
}

#[test]
fn completions_offer_only_flags_that_have_an_effect() {
    let script = commands::completions("bash").unwrap();
    assert!(script.contains("--listen-client-urls") && script.contains("--even-alive") && !script.contains("--enable-v2"));
}

#[test]
fn non_utf8_text_is_rejected() {
    use std::os::unix::ffi::OsStringExt;
    let bad = || OsString::from_vec(b"--name=\xff".to_vec());
    let no_file = |_: &Path| -> io::Result<String> { unreachable!() };
    assert!(parse([bad()], [], no_file).unwrap_err().to_string().contains("is not UTF-8"));
    let error = parse([], [("ETCD_NAME".into(), bad())], no_file).unwrap_err().to_string();
    assert!(error.contains("ETCD_NAME"), "{error}");
    assert!(parse([], [("OTHER".into(), bad()), ("ETCD_OTHER".into(), bad())], no_file).is_ok());
}

#[test]
fn plain_numbers_have_no_exponent() {
    let entries = plain_entries("a: 7\nb: 1.0\nc: 1.5\nd: 1000000000000000000000\ne: [1, x]\nf:\n").unwrap();
    let texts: Vec<&str> = entries.iter().map(|entry| &*entry.converted).collect();
    assert_eq!(texts, ["7", "1", "1.5", "1000000000000000000000", "1,x", ""]);
}

#[test]
fn oversized_file_is_rejected() {
    let file = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(&file, vec![b' '; CONFIG_FILE_BYTES_MAX as usize + 1]).unwrap();
    let error = parse(["--config-file".into(), file.path().into()], [], read_config_file).unwrap_err().to_string();
    assert!(error.contains("larger than"), "{error}");
}

#[test]
fn hostile_files_are_rejected() {
    let bomb = "a: &a [x,x,x,x,x,x,x,x,x,x]\nb: &b [*a,*a,*a,*a,*a,*a,*a,*a,*a,*a]\nc: &c [*b,*b,*b,*b,*b,*b,*b,*b,*b,*b]\n\
                d: &d [*c,*c,*c,*c,*c,*c,*c,*c,*c,*c]\ne: [*d,*d,*d,*d,*d,*d,*d,*d,*d,*d]\n";
    for text in [bomb.to_owned(), "[".repeat(100_000), "{a: ".repeat(100_000), "- ".repeat(100_000), "a: ".repeat(100_000)] {
        let result = parse(["--config-file=x".into()], [], |_| Ok(text.clone()));
        assert!(result.is_err(), "{}", &text[..20]);
    }
}

proptest! {
    /// No input makes the parser panic, and every configuration that it accepts is valid.
    #[test]
    fn nothing_panics(args in prop::collection::vec(argument(), 0..5), vars in prop::collection::vec(("(ETCD_[A-Z_]{0,12}|ETCD_NAME|ETCD_LISTEN_CLIENT_URLS)", value()), 0..3), file in prop::option::of(yaml_text())) {
        let mut args: Vec<OsString> = args.into_iter().map(OsString::from).collect();
        if file.is_some() {
            args.push("--config-file=f".into());
        }
        let env = vars.into_iter().map(|(name, value)| (name.into(), value.into()));
        if let Ok(Invocation::Run(run)) = parse(args, env, |_| file.ok_or_else(|| io::ErrorKind::NotFound.into())) {
            prop_assert!(run.config.validate().is_ok());
        }
    }
}

fn flag_name() -> impl Strategy<Value = String> {
    prop_oneof![4 => prop::sample::select(FLAGS.iter().chain(UNUSED_FLAGS).map(|flag| flag.name.to_owned()).collect::<Vec<_>>()), 1 => "[a-z-]{0,10}"]
}

fn value() -> impl Strategy<Value = String> {
    prop_oneof![
        "\\PC{0,12}",
        "-?(0[xob])?[0-9a-f_]{1,20}",
        "[-+]?([0-9]{0,20}\\.?[0-9]{0,25}(ns|us|ms|s|m|h|µs)){1,3}",
        "(http|https|unix|unixs)://(\\[?[0-9a-f:.]{0,12}\\]?|localhost)?:[0-9]{0,6}(,x)?",
        Just("true".to_owned()),
    ]
}

fn argument() -> impl Strategy<Value = String> {
    (prop::sample::select(vec!["--", "-", ""]), flag_name(), prop::option::of(value()))
        .prop_map(|(dashes, name, value)| format!("{dashes}{name}{}", value.map(|value| format!("={value}")).unwrap_or_default()))
}

fn yaml_text() -> impl Strategy<Value = String> {
    let line = (flag_name(), value()).prop_map(|(name, value)| format!("{name}: {value}\n"));
    prop_oneof![prop::collection::vec(line, 0..6).prop_map(|lines| lines.concat()), "[\\[\\]{}:,&*!|>'\"%@`#a-z0-9 \n-]{0,60}"]
}
