//! The released name of `mosix-eligibility` and `mosix-commit`.

pub use mosix_commit as commit;
pub use mosix_eligibility::*;
