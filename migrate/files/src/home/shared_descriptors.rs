//! Open files that stay at home. [`calls`] runs each request on the description itself.

pub(crate) mod calls;
pub(crate) mod gate;
pub(crate) mod originals;
pub(crate) mod user_calls;
