//! The released name of `mosix-eligibility` and `mosix-commit`.

pub use mosix_eligibility::*;

/// The commit protocol.
pub mod commit {
    pub use mosix_commit::*;

    /// The first release's name of [`MigrationId`].
    #[deprecated = "use `MigrationId`"]
    pub type Stamp = MigrationId;
}
