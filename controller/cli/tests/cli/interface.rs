//! `docs/reference/interface.md` lists what scripts may rely on. Nothing in it may disappear, and all that is new must be added.

#[path = "../../../daemon/src/arguments.rs"]
#[allow(dead_code, reason = "only its definition is read")]
mod daemon;

use std::collections::BTreeSet;
use std::path::Path;

use clap::{Command, CommandFactory};
use mosix_api::metrics::{Kind, METRICS};
use mosix_config::Config;
use serde_json::Value;

const PAGE: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../../docs/reference/interface.md");
const INTRODUCTION: &str = "# Interface

Scripts may rely on every name on this page. It is generated, and a test fails if a name disappears. For the meanings, see `--help`, \
[the configuration](configuration.md), `mosixctl stats --describe`, and [the types of the fields](../../common/api/src/output.rs).
";

/// A table of the page. Each row has a subject, and the names that belong to it.
struct Table {
    title: &'static str,
    columns: [&'static str; 2],
    rows: Vec<(String, BTreeSet<String>)>,
}

fn commands(path: &str, command: &Command, rows: &mut Vec<(String, BTreeSet<String>)>) {
    let mut names = BTreeSet::new();
    for argument in command.get_arguments().filter(|argument| !argument.is_hide_set()) {
        names.extend(argument.get_long_and_visible_aliases().into_iter().flatten().map(|long| format!("--{long}")));
        names.extend(argument.get_short().map(|short| format!("-{short}")));
        let values = argument.get_possible_values().into_iter().filter(|_| argument.get_action().takes_values());
        let prefix = argument.get_long().map(|long| format!("--{long}=")).unwrap_or_default();
        names.extend(values.map(|value| format!("{prefix}{}", value.get_name())));
    }
    rows.push((path.to_owned(), names));
    for verb in command.get_subcommands().filter(|verb| !verb.is_hide_set()) {
        commands(&format!("{path} {}", verb.get_name()), verb, rows);
    }
}

/// Adds the paths of all fields below `schema`, and the words that a field can have as its value.
fn fields(root: &Value, schema: &Value, path: &str, found: &mut BTreeSet<String>) {
    if let Some(pointer) = schema["$ref"].as_str() {
        fields(root, root.pointer(&pointer[1..]).unwrap(), path, found);
    }
    for (name, field) in schema["properties"].as_object().into_iter().flatten() {
        let path = format!("{path}.{name}");
        fields(root, field, &path, found);
        found.insert(path);
    }
    let list = |key: &str| schema[key].as_array().into_iter().flatten();
    found.extend(list("enum").chain([&schema["const"]]).filter_map(Value::as_str).map(|word| format!("{path}={word}")));
    ["oneOf", "anyOf", "allOf"].into_iter().flat_map(list).for_each(|part| fields(root, part, path, found));
    for element in list("prefixItems").chain(["items", "additionalProperties"].into_iter().filter_map(|key| schema.get(key))) {
        fields(root, element, &format!("{path}[]"), found);
    }
}

fn keys() -> Vec<(String, BTreeSet<String>)> {
    fn sections(name: &str, table: &Value, rows: &mut Vec<(String, BTreeSet<String>)>) {
        let (inner, own): (Vec<_>, Vec<_>) = table.as_object().unwrap().iter().partition(|(_, value)| value.is_object());
        let subject = if name.is_empty() { "mosixd.toml".to_owned() } else { format!("[{name}]") };
        rows.push((subject, own.into_iter().map(|(key, _)| key.clone()).collect()));
        inner.into_iter().for_each(|(key, table)| sections(format!("{name}.{key}").trim_start_matches('.'), table, rows));
    }
    let config = Config::parse("name = \"a\"\ncluster_dir = \"/cluster\"", Path::new("/mosixd.toml")).unwrap();
    let mut rows = Vec::new();
    sections("", &serde_json::to_value(config).unwrap(), &mut rows);
    rows
}

fn tables() -> [Table; 4] {
    let mut verbs = Vec::new();
    commands("mosixd", &daemon::Arguments::command(), &mut verbs);
    commands("mosixctl", &mosixctl::command(), &mut verbs);
    let answers = mosix_api::output::all().into_iter().map(|(commands, schema)| {
        let mut found = BTreeSet::new();
        fields(schema.as_value(), schema.as_value(), "", &mut found);
        (commands.to_owned(), found)
    });
    let metrics = |(name, kind): (&str, Kind)| {
        (name.to_owned(), METRICS.iter().filter(|metric| metric.kind == kind).map(|metric| metric.exposed()).collect())
    };
    [
        Table { title: "Commands", columns: ["command", "flags and words"], rows: verbs },
        Table { title: "Configuration", columns: ["table", "keys"], rows: keys() },
        Table { title: "JSON", columns: ["`mosixctl --json`", "fields"], rows: answers.collect() },
        Table {
            title: "Metrics",
            columns: ["type", "names"],
            rows: [("counter", Kind::Counter), ("gauge", Kind::Gauge)].map(metrics).into(),
        },
    ]
}

fn page() -> String {
    let mut text = INTRODUCTION.to_owned();
    for Table { title, columns: [subject, names], rows } in tables() {
        text += &format!("\n## {title}\n\n| {subject} | {names} |\n|---|---|\n");
        for (subject, names) in rows {
            text += &format!("| `{subject}` |{} |\n", names.iter().map(|name| format!(" `{name}`")).collect::<String>());
        }
    }
    text
}

/// Each name on a page, with the title of its table and its subject.
fn names(page: &str) -> BTreeSet<[&str; 3]> {
    let (mut all, mut title) = (BTreeSet::new(), "");
    for line in page.lines() {
        title = line.strip_prefix("## ").unwrap_or(title);
        let quoted: Vec<&str> = line.strip_prefix("| ").unwrap_or_default().split('`').skip(1).step_by(2).collect();
        all.extend(quoted.iter().map(|name| [title, quoted[0], *name]));
    }
    all
}

#[test]
fn no_name_disappears_and_each_is_listed() {
    let (listed, current) = (std::fs::read_to_string(PAGE).unwrap(), page());
    let gone = &names(&listed) - &names(&current);
    assert!(
        gone.is_empty(),
        "users may rely on {gone:?}. If they gain by the change, edit {PAGE} and give the upgrade step in CHANGELOG.md"
    );
    if std::env::var_os("MOSIX_UPDATE").is_some() {
        return std::fs::write(PAGE, current).unwrap();
    }
    assert!(listed == current, "{PAGE} is not current: run this test with MOSIX_UPDATE=1");
}
