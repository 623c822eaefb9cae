//! Prints Rust types for messages of CRIU, and for all that they contain: `mosix-criu-generator images|rpc DIRECTORY`.
//!
//! The directory has the `.proto` files. Types and fields have CRIU's names, but a type loses the suffix `_entry`.

use std::collections::BTreeSet;
use std::error::Error;
use std::path::Path;

use prost_build::{Config, Module};
use prost_types::field_descriptor_proto::Type;
use prost_types::{DescriptorProto, FileDescriptorProto};

/// The records of the images that we read or write, each with its file.
const IMAGES: &[(&str, &str)] = &[
    ("core.proto", "core_entry"),
    ("fdinfo.proto", "fdinfo_entry"),
    ("fdinfo.proto", "file_entry"),
    ("fs.proto", "fs_entry"),
    ("ghost-file.proto", "ghost_chunk_entry"),
    ("ghost-file.proto", "ghost_file_entry"),
    ("inventory.proto", "inventory_entry"),
    ("mm.proto", "mm_entry"),
    ("pagemap.proto", "pagemap_entry"),
    ("pagemap.proto", "pagemap_head"),
    ("pipe-data.proto", "pipe_data_entry"),
    ("pstree.proto", "pstree_entry"),
    ("remap-file-path.proto", "remap_file_path_entry"),
    ("seccomp.proto", "seccomp_entry"),
    ("sk-packet.proto", "sk_packet_entry"),
    ("tcp-stream.proto", "tcp_stream_entry"),
    ("timens.proto", "timens_entry"),
    ("tty.proto", "tty_info_entry"),
];

/// The messages of `criu swrk`.
const RPC: &[(&str, &str)] = &[("rpc.proto", "criu_req"), ("rpc.proto", "criu_resp")];

fn main() -> Result<(), Box<dyn Error>> {
    let arguments: Vec<String> = std::env::args().skip(1).collect();
    let mut file = match arguments.as_slice() {
        [what, dir] if what == "images" => {
            let mut file = load(Path::new(dir), IMAGES)?;
            file.message_type.iter_mut().for_each(use_bytes);
            file
        }
        [what, dir] if what == "rpc" => load(Path::new(dir), RPC)?,
        _ => return Err("usage: mosix-criu-generator images|rpc DIRECTORY".into()),
    };
    file.message_type.iter_mut().for_each(shorten_names);
    // A record of `files.img` has one of 21 large messages, and a process can have thousands of files.
    let boxed = file.message_type.iter().filter(|message| message.name() == "file").flat_map(|message| &message.field);
    let mut config = Config::new();
    for field in boxed.filter(|field| field.r#type() == Type::Message) {
        config.boxed(format!(".file.{}", field.name()));
    }
    let modules = config.generate(vec![(Module::from_protobuf_package_name(""), file)])?;
    modules.values().for_each(|code| print!("{code}"));
    Ok(())
}

/// One file with these messages and all types that they contain, sorted by name.
fn load(dir: &Path, roots: &[(&str, &str)]) -> Result<FileDescriptorProto, Box<dyn Error>> {
    let paths = Vec::from_iter(roots.iter().map(|(file, _)| dir.join(file)).collect::<BTreeSet<_>>());
    let mut all = FileDescriptorProto::default();
    for file in Config::new().load_fds(&paths, &[dir])?.file {
        all.message_type.extend(file.message_type);
        all.enum_type.extend(file.enum_type);
    }
    let mut used = BTreeSet::new();
    for (file, name) in roots {
        let root = all.message_type.iter().find(|message| message.name() == *name).ok_or(format!("{file} has no message {name}"))?;
        used.insert(root.name().to_owned());
        add_contents(root, &all, &mut used);
    }
    all.message_type.retain(|message| used.contains(message.name()));
    all.enum_type.retain(|enumeration| used.contains(enumeration.name()));
    all.message_type.sort_by(|one, other| one.name.cmp(&other.name));
    all.enum_type.sort_by(|one, other| one.name.cmp(&other.name));
    Ok(all)
}

/// Adds the names of the top-level types that a message contains, directly or not.
fn add_contents(message: &DescriptorProto, all: &FileDescriptorProto, used: &mut BTreeSet<String>) {
    // The name of a type is `.outer` or `.outer.inner`.
    for name in message.field.iter().filter_map(|field| field.type_name().split('.').nth(1)) {
        if used.insert(name.to_owned()) {
            all.message_type.iter().filter(|other| other.name() == name).for_each(|other| add_contents(other, all, used));
        }
    }
    message.nested_type.iter().for_each(|nested| add_contents(nested, all, used));
}

/// Paths and names of processes need not be UTF-8, which prost demands of a `string`. `bytes` has the same encoding.
fn use_bytes(message: &mut DescriptorProto) {
    message.field.iter_mut().filter(|field| field.r#type() == Type::String).for_each(|field| field.set_type(Type::Bytes));
    message.nested_type.iter_mut().for_each(use_bytes);
}

fn shorten_names(message: &mut DescriptorProto) {
    let shorten = |name: &str| name.split('.').map(|part| part.strip_suffix("_entry").unwrap_or(part)).collect::<Vec<_>>().join(".");
    message.name = message.name.as_deref().map(shorten);
    message.field.iter_mut().for_each(|field| field.type_name = field.type_name.as_deref().map(shorten));
    message.nested_type.iter_mut().for_each(shorten_names);
}
