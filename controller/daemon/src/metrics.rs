//! Counters for Prometheus and its like: OpenMetrics text.
//!
//! What there is, and what it means, is in [`METRICS`].

use std::fmt;

use mosix_api::control::Stats;
use mosix_api::metrics::{Kind, METRICS};
use prometheus_client::collector::Collector;
use prometheus_client::encoding::{DescriptorEncoder, EncodeMetric, text};
use prometheus_client::metrics::counter::ConstCounter;
use prometheus_client::metrics::gauge::ConstGauge;
use prometheus_client::registry::{Registry, Unit};

use crate::control::stats;
use crate::daemon::Daemon;
use crate::http::Response;

const TYPE: &str = "application/openmetrics-text; version=1.0.0; charset=utf-8";

/// The present counters.
pub(crate) fn response(daemon: &Daemon) -> Response {
    Response::new(TYPE, exposition(stats(daemon)))
}

#[derive(Debug)]
struct Present(Stats);

impl Collector for Present {
    fn encode(&self, mut encoder: DescriptorEncoder) -> fmt::Result {
        for metric in &METRICS {
            let Some(value) = metric.value(&self.0) else { continue };
            let unit = match metric.unit {
                "s" => Some(Unit::Seconds),
                "bytes" => Some(Unit::Bytes),
                _ => None,
            };
            let mut encode = |metric_of: &dyn EncodeMetric| {
                metric_of.encode(encoder.encode_descriptor(metric.stem(), metric.meaning, unit.as_ref(), metric_of.metric_type())?)
            };
            match metric.kind {
                Kind::Counter => encode(&ConstCounter::new(value))?,
                Kind::Gauge => encode(&ConstGauge::new(value))?,
                Kind::Other => {}
            }
        }
        Ok(())
    }
}

fn exposition(stats: Stats) -> String {
    let (mut registry, mut text) = (Registry::with_prefix("mosix"), String::new());
    registry.register_collector(Box::new(Present(stats)));
    // Writing to a string does not fail.
    let _ = text::encode(&mut text, &registry);
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_number_is_exposed_under_its_name() {
        let text = exposition(Stats { migrations: 3, frozen_s: 0.25, load: 1.5, ..Stats::default() });
        for metric in METRICS.iter().filter(|metric| metric.kind != Kind::Other) {
            assert!(text.lines().any(|line| line.starts_with(&format!("{} ", metric.exposed()))), "{} in {text}", metric.exposed());
        }
        for line in
            ["mosix_migrations_total 3.0", "mosix_frozen_seconds_total 0.25", "mosix_load 1.5", "# TYPE mosix_frozen_seconds counter"]
        {
            assert!(text.lines().any(|other| other == line), "{line} in {text}");
        }
        assert!(text.ends_with("# EOF\n"));
    }
}
