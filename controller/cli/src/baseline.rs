//! `--baseline` of `mosixctl run` and `env`: the variables that limit a program to some CPU features.

use mosix_api::procedure::CommonFeatures;
use mosix_model::{Features, baseline};

use crate::client::Client;
use crate::format::clean;
use crate::wide::PATIENCE;

const TUNABLES: &str = "GLIBC_TUNABLES";

/// The value of the option.
#[derive(Debug, Clone, Copy)]
pub(crate) enum Baseline {
    Cluster,
    Given(Features),
}

impl Baseline {
    pub(crate) fn parse(text: &str) -> Result<Self, String> {
        match baseline::parse(text) {
            _ if text.eq_ignore_ascii_case("cluster") => Ok(Self::Cluster),
            Ok(features) => Ok(Self::Given(features)),
            Err(word) => {
                Err(format!("`{}` is not `cluster`, a level from x86-64 to x86-64-v4, or a known flag of /proc/cpuinfo", clean(word)))
            }
        }
    }

    /// None if the daemon does not answer, since a program runs correctly without them.
    pub(crate) fn variables(self, client: &Client) -> Vec<(&'static str, String)> {
        let features = match self {
            Self::Given(features) => features,
            Self::Cluster => match client.clone().with_patience(PATIENCE).invoke(None, &CommonFeatures::default()) {
                Ok(flags) => Features::of_flags(flags.iter().map(String::as_str)),
                Err(error) => {
                    eprintln!("mosixctl: warning: no baseline is set: {}", clean(&format!("{error:#}")));
                    return Vec::new();
                }
            },
        };
        // No tunable has other characters, and `env` must be able to quote the value.
        let present =
            std::env::var(TUNABLES).unwrap_or_default().replace(|c: char| !c.is_ascii_alphanumeric() && !"._=:,-".contains(c), "");
        vec![(baseline::VARIABLE, baseline::name(features)), (TUNABLES, baseline::tunables(features, &present))]
    }
}
