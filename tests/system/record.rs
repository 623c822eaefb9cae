//! What a node shows of the cluster: in a browser, and as a record.

use mosix_lab::Exec;
use serde_json::Value;

use crate::bed::{Bed, eventually};
use crate::job::{End, Job};
use crate::members::ctl;
use crate::processes;

const FETCH: &str = "
import http.client
page = http.client.HTTPConnection('localhost', 9660)
page.request('GET', '/state')
print(page.getresponse().read().decode())";

/// What the page of `node1` is told.
fn state(bed: &Bed) -> Result<Value, String> {
    let (status, said) = bed.node(0).output(Exec::new(["python3", "-c", FETCH]).throttled(false)).unwrap();
    assert!(status.success(), "{said}");
    serde_json::from_str(&said).map_err(|error| format!("{error}: {said}"))
}

#[test]
fn lab_page_and_record_tell_where_a_process_went() {
    let Some(bed) = Bed::boot_with("record", 2, false, &["metrics.listen=127.0.0.1:9660", "metrics.page=true"]) else { return };
    let job = Job::start(&bed, "job");
    bed.must_move(job.pid(), "node2");
    eventually("the page tells it", || {
        let state = state(&bed)?;
        let has = |rows: &str, is_it: &dyn Fn(&Value) -> bool| state[rows].as_array().is_some_and(|rows| rows.iter().any(is_it));
        let is_there = has("processes", &|row| row["pid"] == job.pid() && row["node"] == "node2");
        let is_told = has("events", &|event| event["event"] == "moved" && event["pid"] == job.pid());
        if is_there && is_told { Ok(()) } else { Err(state.to_string()) }
    });

    let replay = || ctl(&bed, 0, &["top", "--replay", "--once"]);
    let is_shown = |text: &str| text.lines().any(|line| line.contains(&format!(" {} ", job.pid())) && line.contains(" node2 "));
    eventually("it is recorded", || replay().and_then(|text| if is_shown(&text) { Ok(()) } else { Err(text) }));
    // Nobody but the disk knows it now.
    processes::end(bed.daemon(0));
    assert!(is_shown(&replay().unwrap()));
    bed.start_daemon(0);
    job.finish(&bed, End::Asked);
}
