//! Generates Rust code from the `.proto` files in this directory. `protox` parses them, so `protoc` is not needed.
//!
//! The script writes two outputs to `OUT_DIR`, both included by `src/proto.rs`: one `.rs` file per package, with messages and
//! clients; and `quorate_descriptor.bin`, the public packages as an encoded `FileDescriptorSet` for server reflection. The generated code
//! differs from the default in five ways:
//! - every `bytes` field is a `bytes::Bytes`, so that decoding a request copies neither keys nor values;
//! - `mvccpb.KeyValue` is not generated but maps to `crate::proto::EncodedKv`, which holds the bytes as stored;
//! - maps are `BTreeMap`s, so that equal messages have equal encodings;
//! - `Command.timeline` is boxed, because every write pays for the size of a command;
//! - fields such as `peerURLs` become `peer_urls` instead of `peer_ur_ls`.
//!
//! The script also selects the implementation of `src/system.rs`.

use std::error::Error;
use std::path::{Path, PathBuf};
use std::{env, fs};

use protox::Compiler;

/// The client-facing files, which are also served by gRPC reflection.
const PUBLIC: [&str; 6] = [
    "mvccpb/kv.proto",
    "authpb/auth.proto",
    "etcdserverpb/rpc.proto",
    "v3lockpb/v3lock.proto",
    "v3electionpb/v3election.proto",
    "grpc/health/v1/health.proto",
];

/// The peer protocol, on-disk messages, and the messages of the binary's commands.
const PRIVATE: [&str; 8] = [
    "quorate/diagnostics.proto",
    "quorate/internal.proto",
    "quorate/peer.proto",
    "quorate/stream.proto",
    "quorate/bootstrap.proto",
    "quorate/recovery.proto",
    "quorate/node.proto",
    "quorate/standalone.proto",
];

fn main() -> Result<(), Box<dyn Error>> {
    select_system()?;
    generate()
}

/// Sets `cfg(portable)` for systems other than Linux, and on request.
fn select_system() -> Result<(), env::VarError> {
    let system = env::var("CARGO_CFG_TARGET_OS")?;
    if env::var_os("CARGO_CFG_UNIX").is_none() {
        // Unlike `compile_error!`, this stops the build before the compiler reports every use of `std::os::unix`.
        println!("cargo::error=quorate needs Linux or macOS, and cannot be built for {system}. On Windows, use WSL 2 or a container.");
    }

    // A cargo feature would not do: `--all-features`, or any other dependant, could then take Linux's guarantees away.
    println!("cargo:rerun-if-env-changed=QUORATE_PORTABLE");
    println!("cargo:rustc-check-cfg=cfg(portable)");
    if system != "linux" || env::var("QUORATE_PORTABLE").is_ok_and(|value| value == "1") {
        println!("cargo:rustc-cfg=portable");
    }
    Ok(())
}

fn generate() -> Result<(), Box<dyn Error>> {
    let root = Path::new(&env::var("CARGO_MANIFEST_DIR")?).join("proto");
    let out = PathBuf::from(env::var("OUT_DIR")?);
    for file in PUBLIC.iter().chain(&PRIVATE) {
        println!("cargo:rerun-if-changed={}", root.join(file).display());
    }

    // Omit comments from the descriptor set: they would make up most of it, and reflection only needs names and types.
    let mut public = Compiler::new([&root])?;
    public.include_imports(true).include_source_info(false).open_files(PUBLIC)?;
    fs::write(out.join("quorate_descriptor.bin"), public.encode_file_descriptor_set())?;

    // Keep the comments here, because they become the documentation of the generated code.
    let mut all = Compiler::new([&root])?;
    all.include_imports(true).include_source_info(true).open_files(PUBLIC)?.open_files(PRIVATE)?;
    let mut files = all.file_descriptor_set();
    for field in files.file.iter_mut().flat_map(|file| &mut file.message_type).flat_map(|message| &mut message.field) {
        field.name = field.name.take().map(|name| name.replace("URLs", "Urls"));
    }

    tonic_prost_build::configure()
        .build_server(false)
        .build_client(true)
        .bytes(".")
        .btree_map(".")
        .boxed(".quorate.internal.Command.timeline")
        .message_attribute(".etcdserverpb.TxnResponse", r#"#[must_use = "the comparisons may have failed"]"#)
        .extern_path(".mvccpb.KeyValue", "crate::proto::EncodedKv")
        .compile_fds(files)?;
    Ok(())
}
