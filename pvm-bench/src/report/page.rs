//! The page: one HTML file that needs nothing else.

use std::collections::BTreeSet;
use std::fmt::Write as _;

use super::chart::{Axis, Chart, Source};
use super::section::{Claim, Grid, NOTHING, Section};
use crate::Result;
use crate::check::MIN_ENTITLEMENT;
use crate::stats::Spread;
use crate::study::Run;
use crate::study::results::csv;

/// A study on the page.
#[derive(Debug)]
pub struct Part {
    /// Its command.
    pub name: &'static str,
    /// What is told of it.
    pub section: Section,
    /// Its runs.
    pub runs: Vec<Run>,
    /// The whole command by which they were made.
    pub command: String,
    /// What could not be measured, and why.
    pub missing: Vec<String>,
}

/// The page: the first part's figure, a table of the paper's claims, then all parts.
///
/// # Errors
/// If a figure cannot be drawn.
pub fn page(parts: &[Part]) -> Result<String> {
    let mut html = format!(
        "<!doctype html>\n<html lang=\"en\">\n<head>\n<meta charset=\"utf-8\">\n<meta name=\"viewport\" content=\"width=device-width\">\n\
         <title>PVM with process migration</title>\n<style>\n{}</style>\n</head>\n<body>\n<main>\n<h1>PVM with process migration: the paper of 1996 and today</h1>\n",
        include_str!("page.css")
    );
    html += "<p class=\"lead\">The experiments of Barak, Braverman, Gilderman and Laden, \u{201c}Performance of PVM with the MOSIX Preemptive Process Migration \
             Scheme\u{201d}, repeated with the same PVM and with <code>mosixd</code>, which moves running processes on today\u{2019}s Linux.</p>\n";
    if let Some(Part { name, section, .. }) = parts.first().filter(|part| !part.runs.is_empty() && !part.section.charts.is_empty()) {
        let _ = writeln!(html, "<p><a href=\"#{name}\">{}</a></p>", escape(&section.title));
        html += &figure(&section.charts)?;
    }
    let claims: Vec<&Claim> = parts.iter().flat_map(|part| &part.section.claims).collect();
    if !claims.is_empty() {
        html += &table("claims", &claims_grid(&claims));
    }
    html += "<p>All times are in seconds of the paper, in which a process takes 300 s on an idle workstation. Where a point was measured several times, the median is \
             given, with the range in brackets. <i>Ideal</i> is the paper\u{2019}s optimum: the same balancing with exact load figures and moves that take no time.</p>\n";
    for (at, part) in parts.iter().enumerate() {
        html += &part_html(part, at > 0)?;
    }
    html += &conditions(parts);
    html += "</main>\n</body>\n</html>\n";
    Ok(html)
}

fn claims_grid(claims: &[&Claim]) -> Grid {
    let row = |claim: &&Claim| {
        let ideal = claim.ideal.clone().unwrap_or_else(|| NOTHING.into());
        vec![claim.what.clone(), claim.source.to_owned(), claim.paper.clone(), claim.here.clone(), ideal]
    };
    Grid { head: ["Extra time of", "source", "paper", "here", "ideal"].map(str::to_owned).to_vec(), rows: claims.iter().map(row).collect() }
        .compact()
}

fn part_html(Part { name, section, runs, command, missing }: &Part, with_figure: bool) -> Result<String> {
    let mut html = format!("<section id=\"{name}\">\n<h2>{}</h2>\n", escape(&section.title));
    for text in &section.text {
        let _ = writeln!(html, "<p>{}</p>", escape(text));
    }
    for why in missing {
        let _ = writeln!(html, "<p class=\"warning\">Not measured: {}</p>", escape(why));
    }
    if !runs.is_empty() {
        if with_figure {
            html += &figure(&section.charts)?;
        }
        html += &table("", &section.grid);
        let _ = writeln!(
            html,
            "<p class=\"made\">{} Command: <code>{}</code>; <a download=\"{name}.csv\" href=\"data:text/csv,{}\">all runs as CSV</a>.</p>",
            escape(&made(runs)),
            escape(command),
            encode(&csv(runs))
        );
    }
    html += "</section>\n";
    Ok(html)
}

/// Charts with one legend.
fn figure(charts: &[Chart]) -> Result<String> {
    let Some(first) = charts.first() else { return Ok(String::new()) };
    let mut html = String::from("<figure>\n<figcaption>\n");
    for series in first.series.iter().filter(|series| !series.points.is_empty()) {
        let (red, green, blue) = series.colour;
        let class = match (series.source, &first.axis) {
            (Source::Paper, _) => "key paper",
            (Source::Theory, Axis::Processes) => "key theory",
            _ => "key",
        };
        let _ = writeln!(html, "<span class=\"{class}\" style=\"--colour: rgb({red} {green} {blue})\">{}</span>", escape(&series.name));
    }
    html += "</figcaption>\n<div class=\"charts\">\n";
    for chart in charts {
        let title = if chart.title.is_empty() { String::new() } else { format!("<h3>{}</h3>\n", escape(&chart.title)) };
        let _ = writeln!(html, "<div>\n{title}{}</div>", chart.svg()?);
    }
    html += "</div>\n</figure>\n";
    Ok(html)
}

fn table(class: &str, grid: &Grid) -> String {
    let row = |tag: &str, cells: &[String]| {
        let cells: String = cells.iter().map(|cell| format!("<{tag}>{}</{tag}>", escape(cell))).collect();
        format!("<tr>{cells}</tr>\n")
    };
    let rows: String = grid.rows.iter().map(|cells| row("td", cells)).collect();
    let head = if grid.head.is_empty() { String::new() } else { row("th", &grid.head) };
    format!("<div class=\"scroll\"><table class=\"{class}\">\n{head}{rows}</table></div>\n")
}

/// Each of these texts once.
fn distinct(runs: &[Run], text: impl Fn(&Run) -> String) -> String {
    runs.iter().map(text).collect::<BTreeSet<_>>().into_iter().collect::<Vec<_>>().join("; ")
}

/// How the runs of a study were made, in sentences.
pub(crate) fn made(runs: &[Run]) -> String {
    let rounds = runs.iter().map(|run| run.step.round).max().unwrap_or(0);
    let scales: BTreeSet<String> = runs.iter().map(|run| run.step.time_scale_s.to_string()).collect();
    let is_scaled = scales.iter().any(|scale| scale != "300");
    let scale = if is_scaled {
        format!(" {} real seconds stand for 300.", scales.into_iter().collect::<Vec<_>>().join(" or "))
    } else {
        String::new()
    };
    let days = distinct(runs, |run| run.conditions.date.chars().take(10).collect());
    let served: Vec<f64> = runs.iter().filter_map(|run| run.figures.served).collect();
    let starved = served.iter().filter(|served| **served < MIN_ENTITLEMENT).count();
    let served = match Spread::of(served) {
        Some(Spread { least, .. }) if starved > 0 => {
            format!(
                " In {starved} runs, other load left the workstations less than {MIN_ENTITLEMENT} of their CPU share (minimum {least:.2})."
            )
        }
        Some(Spread { least, .. }) => format!(" The workstations received at least {least:.3} of their CPU share."),
        None => String::new(),
    };
    let repeated = if rounds == 1 { "One run".into() } else { format!("{rounds} runs") };
    format!("{}. {repeated} of each point, {days}.{scale}{served}", distinct(runs, |run| run.conditions.setting.clone()))
}

/// Hardware and programs of all runs.
fn conditions(parts: &[Part]) -> String {
    let runs: Vec<Run> = parts.iter().flat_map(|part| part.runs.iter().cloned()).collect();
    if runs.is_empty() {
        return String::new();
    }
    let rows = [
        (
            "hardware",
            distinct(&runs, |run| {
                let (cpu, cpus, memory) = (&run.conditions.cpu, run.conditions.cpus, run.conditions.memory_gib);
                format!("{cpus} CPUs ({cpu}), {memory} GiB; all workstations share them")
            }),
        ),
        ("system", distinct(&runs, |run| format!("{}, Linux {}", run.conditions.distribution, run.conditions.kernel))),
        ("mosixd", distinct(&runs, |run| run.conditions.version.clone())),
        ("PVM", "3.4.6, from Debian".into()),
    ];
    let rows: Vec<Vec<String>> = rows.into_iter().map(|(name, value)| vec![name.to_owned(), value]).collect();
    let text = "Workstations are namespaces with a share of a CPU each, on a virtual Ethernet. All processes of a run start and wait for a common signal. A run is timed \
                from that signal to the exit of its last process. The daemons do not count against the workstations\u{2019} shares.";
    format!(
        "<section id=\"conditions\">\n<h2>Conditions</h2>\n<p>{text}</p>\n{}</section>\n",
        table("claims", &Grid { head: Vec::new(), rows })
    )
}

fn escape(text: &str) -> String {
    text.replace('&', "&amp;").replace('<', "&lt;").replace('>', "&gt;").replace('"', "&quot;")
}

/// For the address of a link.
fn encode(text: &str) -> String {
    let one = |byte: u8| match byte {
        b'a'..=b'z' | b'A'..=b'Z' | b'0'..=b'9' | b',' | b'-' | b'.' | b'_' => char::from(byte).to_string(),
        _ => format!("%{byte:02X}"),
    };
    text.bytes().map(one).collect()
}

#[cfg(test)]
mod tests {
    use super::super::section::tests::run;
    use super::*;

    #[test]
    fn a_page_needs_nothing_else() {
        let runs = vec![run(17, "w", "s", 1, 600.0, 450.0), run(17, "w", "s", 2, 610.0, 450.0)];
        let claim = Claim { what: "a < b".into(), source: "Table 1", paper: "+1 %".into(), here: "+2 %".into(), ideal: None };
        let grid = Grid { head: vec!["K & more".into()], rows: vec![vec!["17".into()]] };
        let section = Section { title: "T".into(), grid, claims: vec![claim], ..Section::default() };
        let part = Part { name: "table1", section, runs, command: "pvm-bench table1".into(), missing: vec!["x".into()] };
        let html = page(&[part]).unwrap();
        assert!(html.contains("a &lt; b") && html.contains("K &amp; more") && html.contains("Not measured: x"));
        assert!(html.contains("2 runs of each point") && html.contains("5 real seconds stand for 300"), "{html}");
        assert!(!html.contains("<script") && !html.contains("src=") && !html.contains("url("), "nothing is loaded");
        assert_eq!(encode("a b\n"), "a%20b%0A");
    }
}
