//! The parser must not panic on any arguments, environment variables or configuration file, and every configuration that it accepts must be
//! valid.
//!
//! The first byte of the input encodes the number of arguments and the number of variables. These follow, one per line, and the rest of the
//! input is the configuration file.
#![no_main]

use std::ffi::OsString;

use libfuzzer_sys::fuzz_target;
use quorate::internals::cli::{Invocation, parse};

fuzz_target!(|data: &[u8]| {
    let Some((counts, data)) = data.split_first() else { return };
    let (arg_count, var_count) = (usize::from(counts & 7), usize::from(counts >> 3 & 3));
    let text = String::from_utf8_lossy(data);
    let mut lines = text.splitn(arg_count + var_count + 1, '\n');
    let args: Vec<OsString> = lines.by_ref().take(arg_count).map(OsString::from).collect();
    let env: Vec<(OsString, OsString)> = lines
        .by_ref()
        .take(var_count)
        .map(|line| line.split_once('=').unwrap_or((line, "")))
        .map(|(name, value)| (format!("ETCD_{name}").into(), value.into()))
        .collect();
    let file = lines.next().unwrap_or_default();
    for args in [args.clone(), args.into_iter().chain(["--config-file=f".into()]).collect()] {
        if let Ok(Invocation::Run(run)) = parse(args, env.clone(), |_| Ok(file.to_owned())) {
            run.config.validate().expect("an accepted configuration is valid");
            // Deriving values from a valid configuration must not fail.
            let _ = (run.config.quota(), run.config.grpc_keepalive(), run.config.effective_data_dir());
            run.config.auto_compaction().expect("validated");
            run.config.initial_members().expect("validated");
        }
    }
});
