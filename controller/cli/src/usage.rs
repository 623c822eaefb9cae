//! `mosixctl usage`: the CPU time that nodes have lent to each other.

use std::collections::BTreeMap;
use std::process::ExitCode;

use anyhow::Result;
use clap::Args;
use mosix_api::format::{clean, natural, seconds};
use mosix_api::output::{UsageReport, UsageRow};
use mosix_api::users::{Loan, Usage};

use crate::client::Client;
use crate::output::Output;
use crate::{events, show};

#[derive(Debug, Args)]
pub(crate) struct Options {
    /// Start of the period, such as 12h, 7d or 2026-12-01; it is rounded down to the hour, and after 8 days to the day (UTC)
    #[arg(long, value_name = "TIME", default_value = "7d", allow_hyphen_values = true, value_parser = events::parse_time)]
    since: u64,
}

pub(crate) fn execute(options: &Options, client: &Client, output: Output) -> Result<ExitCode> {
    let question = Usage { since_s: options.since / 1000 };
    let (answers, missing) = client.invoke_everywhere(&question, "the CPU time that it has lent is missing")?;
    let loans = answers.concat();
    let report = UsageReport { since_ms: options.since, rows: rows(&loans), loans, missing };
    output.print(&report, || table(&report))?;
    Ok(if report.missing.is_empty() { ExitCode::SUCCESS } else { ExitCode::FAILURE })
}

fn rows(loans: &[Loan]) -> Vec<UsageRow> {
    let mut sums = BTreeMap::<(u32, &str), (f64, f64)>::new();
    for loan in loans {
        sums.entry((loan.uid, &loan.node)).or_default().0 += loan.cpu_s;
        sums.entry((loan.uid, &loan.home)).or_default().1 += loan.cpu_s;
    }
    let row = |((uid, node), (lent_s, borrowed_s)): ((u32, &str), _)| UsageRow {
        uid,
        user: show::user(uid),
        node: node.into(),
        lent_s,
        borrowed_s,
    };
    let mut rows: Vec<UsageRow> = sums.into_iter().map(row).collect();
    rows.sort_by(|one, other| (one.uid, natural(&one.node)).cmp(&(other.uid, natural(&other.node))));
    rows
}

fn table(UsageReport { since_ms, rows, .. }: &UsageReport) -> String {
    let since = events::time_in_words(*since_ms);
    if rows.is_empty() {
        return format!("no node has lent CPU time since {since}\n");
    }
    let mut table = show::table(&["USER", "NODE", ">LENT", ">BORROWED"]);
    let time = |cpu_s: f64| if cpu_s > 0.0 { seconds(cpu_s) } else { "-".to_owned() };
    for rows in rows.chunk_by(|one, other| one.uid == other.uid) {
        for row in rows {
            table.add_row([clean(&row.user), clean(&row.node), time(row.lent_s), time(row.borrowed_s)]);
        }
        let total = time(rows.iter().map(|row| row.lent_s).sum());
        table.add_row([clean(&rows[0].user), "(all)".to_owned(), total.clone(), total]);
    }
    format!("CPU time of guests since {since}\n{}", show::text_of(&table))
}
