//! The generated blocks of a Markdown page. Without I/O.

use anyhow::{Result, ensure};

const END: &str = "end";

/// The text of a line that is only a comment.
pub(super) fn order(line: &str) -> Option<&str> {
    Some(line.trim_end().strip_prefix("<!--")?.strip_suffix("-->")?.trim())
}

/// Replaces the contents of each block, and keeps all other lines.
pub(super) fn fill(page: &str, mut contents: impl FnMut(&str) -> Result<String>) -> Result<String> {
    let (mut filled, mut lines) = (String::new(), page.lines());
    while let Some(line) = lines.next() {
        filled.extend([line, "\n"]);
        if let Some(begun) = order(line) {
            ensure!(lines.find_map(order) == Some(END), "the block `{begun}` lacks its line <!-- {END} -->");
            filled += &format!("\n{}\n<!-- {END} -->\n", contents(begun)?);
        }
    }
    Ok(filled)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn text_outside_a_block_is_never_lost() {
        let fill = |page| fill(page, |order| Ok(format!("new {order}\n")));
        let filled = "a\n<!-- x -->\n\nnew x\n\n<!-- end -->\nb\n";
        assert_eq!(fill("a\r\n<!-- x -->\r\nold\r\n<!--end--> \r\nb").unwrap(), filled);
        assert_eq!(fill(filled).unwrap(), filled);
        assert!(fill("<!-- x -->\ntext\n<!-- y -->\n<!-- end -->\n").is_err() && fill("<!-- x -->\ntext\n").is_err());
    }
}
