//! The types of what a node keeps on its disk. Every later release must read them, which `tests/samples` checks.
//!
//! | module | files |
//! |---|---|
//! | [`cluster`] | `members.toml` and `tokens.toml` |
//! | [`node`] | `rules.json`, `checkpoints.json` and `usage.json` |
//! | [`job`], [`ledger`], [`attribute`] | the directory of a job |
//! | [`layout`], [`links`] | what a saved job needs besides its [checkpoint](crate::checkpoint) |
//! | [`archive`], [`manifest`] | the directories that are saved with it |
//!
//! The crates that read and write these files have the code that acts on them. The types of three stored formats are elsewhere, because they
//! belong to what they describe: `mosixd.toml` in `mosix-config`, the inputs of a decision in `mosix-policy`, and the files that locate the
//! patches in saved memory in `mosix-attributes`.

pub mod archive;
pub mod attribute;
pub mod cluster;
pub mod job;
pub mod layout;
pub mod ledger;
pub mod links;
pub mod manifest;
pub mod node;
