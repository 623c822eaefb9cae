//! The manual page `mosixd.toml(5)`, made from `docs/reference/configuration.md`.
//!
//! Only the Markdown of that page is understood: headings, tables, lists with `*`, indented code, and in lines `code`, **bold** and links.

use std::fmt::Write;

const HEAD: &str = ".TH mosixd.toml 5 \"\" \"\" MOSIX\n.SH NAME\nmosixd.toml \\- configuration of the MOSIX node daemon\n.SH DESCRIPTION\n";
const FOOT: &str = ".SH SEE ALSO\n.BR mosixd (8),\n.BR mosixctl (1)\n";

/// Makes the page.
pub(super) fn page(markdown: &str) -> String {
    let mut page = HEAD.to_owned();
    let mut header = Vec::new();
    let mut is_code = false;
    for line in markdown.lines().filter(|line| !line.starts_with("# ")) {
        let code = line.strip_prefix("    ");
        if code.is_some() != is_code && !(is_code && line.is_empty()) {
            is_code = code.is_some();
            page += if is_code { ".PP\n.RS 4\n.EX\n" } else { ".EE\n.RE\n" };
        }
        if !line.starts_with('|') {
            header.clear();
        }
        // Writing to a String cannot fail.
        let _ = if let Some(code) = code {
            writeln!(page, "{}", escape(code))
        } else if let Some(title) = line.strip_prefix("## ") {
            writeln!(page, ".SH {}", inline(title))
        } else if let Some(row) = line.strip_prefix('|') {
            let cells: Vec<String> = row.trim_end_matches('|').split(" | ").map(|cell| inline(cell.trim())).collect();
            if header.is_empty() {
                header = cells;
                Ok(())
            } else if row.starts_with("---") {
                Ok(())
            } else {
                write!(page, "{}", entry(&header, &cells))
            }
        } else if let Some(item) = line.strip_prefix("* ") {
            writeln!(page, ".IP \\(bu 2\n{}", inline(item))
        } else if line.is_empty() {
            Ok(())
        } else {
            writeln!(page, ".PP\n{}", inline(line))
        };
    }
    if is_code {
        page += ".EE\n.RE\n";
    }
    page + FOOT
}

/// A row: its first cell, those between with their column's name, and the last as text.
fn entry(header: &[String], cells: &[String]) -> String {
    let [key, middle @ .., text] = cells else { return String::new() };
    let notes: Vec<String> = header.iter().skip(1).zip(middle).map(|(name, cell)| format!("{name}: {cell}")).collect();
    let notes = if notes.is_empty() { String::new() } else { format!(" ({})", notes.join(", ")) };
    format!(".TP\n{key}{notes}\n{text}\n")
}

/// A line's text with its marks as fonts. Of links only the text remains.
fn inline(markdown: &str) -> String {
    let mut text = String::new();
    for (at, part) in without_targets(markdown).split('`').enumerate() {
        if at % 2 == 1 {
            text += &format!("\\fB{}\\fR", escape(part));
            continue;
        }
        for (at, part) in part.split("**").enumerate() {
            let plain = escape(part);
            text += &if at % 2 == 1 { format!("\\fB{plain}\\fR") } else { plain };
        }
    }
    text
}

/// `[text](target)` becomes `text`.
fn without_targets(markdown: &str) -> String {
    let mut text = String::new();
    let mut rest = markdown;
    while let Some((before, after)) = rest.split_once("](") {
        let (outside, label) = before.rsplit_once('[').unwrap_or((before, ""));
        text += outside;
        text += label;
        rest = after.split_once(')').map_or("", |(_, rest)| rest);
    }
    text + rest
}

/// Text that troff prints as it is.
fn escape(text: &str) -> String {
    let text = text.replace('\\', "\\e").replace('-', "\\-");
    if text.starts_with(['.', '\'']) { format!("\\&{text}") } else { text }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn tables_become_lists() {
        let page = page("# Title\n\n## node\n\n| key | default | effect |\n|---|---|---|\n| `speed` | none | of **one** [CPU](x.md) |\n");
        assert!(page.contains(".SH node\n.TP\n\\fBspeed\\fR (default: none)\nof \\fBone\\fR CPU\n.SH SEE ALSO"), "{page}");
        assert!(!page.contains("Title"));
    }

    #[test]
    fn code_keeps_its_lines() {
        let page = page("An example:\n\n    [node]\n\n    .x = \"-1\"\n\nEnd\n");
        assert!(page.contains("An example:\n.PP\n.RS 4\n.EX\n[node]\n"), "{page}");
        assert!(page.contains("\\&.x = \"\\-1\"\n.EE\n.RE\n.PP\nEnd\n"), "{page}");
    }

    #[test]
    fn links_keep_their_text() {
        assert_eq!(without_targets("see [a](b), [c](d)."), "see a, c.");
        assert_eq!(without_targets("a[0] is (b)"), "a[0] is (b)");
    }
}
