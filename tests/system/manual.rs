//! The manual's links resolve, and its promises name tests that exist and that CI runs.

use std::fs;
use std::path::{Path, PathBuf};

fn root() -> &'static Path {
    Path::new(env!("CARGO_MANIFEST_DIR")).parent().unwrap()
}

fn read(path: &Path) -> String {
    fs::read_to_string(path).unwrap_or_else(|error| panic!("cannot read {}: {error}", path.display()))
}

/// Files with this extension below `directory`, except in hidden directories and build output.
fn files(directory: &Path, extension: &str) -> Vec<PathBuf> {
    let mut found = Vec::new();
    for entry in fs::read_dir(directory).unwrap().map(Result::unwrap) {
        let (name, path) = (entry.file_name(), entry.path());
        if name == "target" || name.to_string_lossy().starts_with('.') {
            continue;
        }
        if entry.file_type().unwrap().is_dir() {
            found.extend(files(&path, extension));
        } else if path.extension().is_some_and(|own| own == extension) {
            found.push(path);
        }
    }
    found
}

/// Names of the test functions in a source file.
fn test_functions(source: &str) -> Vec<String> {
    let mut names = Vec::new();
    let mut is_test = false;
    for line in source.lines().map(str::trim_start) {
        is_test |= line.starts_with("#[test]") || line.starts_with("#[tokio::test");
        if let Some(rest) = line.trim_start_matches("async ").strip_prefix("fn ").filter(|_| is_test) {
            names.extend(rest.split('(').next().map(str::to_owned));
            is_test = false;
        }
    }
    names
}

/// Lines of a Markdown page outside of code blocks.
fn prose(page: &str) -> Vec<&str> {
    page.split("\n```").step_by(2).flat_map(str::lines).filter(|line| !line.starts_with("    ")).collect()
}

/// Destinations of the links and images of a page.
fn links(page: &str) -> Vec<String> {
    let mut links = Vec::new();
    for line in prose(page) {
        let without_code: String = line.split('`').step_by(2).collect();
        links.extend(without_code.split("](").skip(1).filter_map(|rest| rest.split_once(')')).map(|(link, _)| link.to_owned()));
    }
    links
}

/// The anchors that GitHub derives from the headings of a page.
fn anchors(page: &str) -> Vec<String> {
    let anchor = |heading: &str| {
        let title = heading.trim_start_matches('#').trim().to_lowercase().replace(' ', "-");
        title.replace(|letter: char| !letter.is_alphanumeric() && !"-_".contains(letter), "")
    };
    prose(page).into_iter().filter(|line| line.starts_with('#')).map(anchor).collect()
}

fn resolves(page: &Path, link: &str) -> bool {
    let (file, anchor) = link.split_once('#').unwrap_or((link, ""));
    let file = if file.is_empty() { page.to_owned() } else { page.parent().unwrap().join(file) };
    file.exists() && (anchor.is_empty() || anchors(&read(&file)).iter().any(|known| known == anchor))
}

/// The names of tests in each row of the promises.
fn promises() -> Vec<Vec<String>> {
    let names = |row: &str| {
        let (_, cell) = row.rsplit_once(" | ").unwrap();
        assert!(cell.contains('`'), "promise without a test: {row}");
        cell.split('`').skip(1).step_by(2).map(str::to_owned).collect()
    };
    let page = read(&root().join("docs/reference/promises.md"));
    page.lines().filter(|line| line.starts_with("| ") && *line != "| promise | test |").map(names).collect()
}

#[test]
fn the_default_set_has_a_lab_test_for_every_promise_that_has_any() {
    let mut all = Vec::new();
    for file in files(&root().join("tests/system"), "rs") {
        let module = file.file_stem().unwrap().display();
        all.extend(test_functions(&read(&file)).iter().map(|function| format!("{module}::{function}")));
    }
    let list = read(&root().join("tests/default-set.txt"));
    let chosen: Vec<String> = list.lines().filter(|line| !line.is_empty() && !line.starts_with('#')).map(str::to_owned).collect();
    let unknown: Vec<_> = chosen.iter().filter(|test| !all.contains(test)).collect();
    assert!(unknown.is_empty(), "tests/default-set.txt names tests that do not exist: {unknown:?}");

    let is_named = |test: &str, name: &str| if name.ends_with("::") { test.starts_with(name) } else { test.contains(name) };
    let covers = |tests: &[String], names: &[String]| tests.iter().any(|test| names.iter().any(|name| is_named(test, name)));
    let uncovered: Vec<_> = promises().into_iter().filter(|names| covers(&all, names) && !covers(&chosen, names)).collect();
    assert!(uncovered.is_empty(), "add a test of each of these promises to tests/default-set.txt: {uncovered:?}");
}

#[test]
fn every_promise_names_tests_that_exist() {
    let mut tests = Vec::new();
    for file in files(root(), "rs") {
        let module = file.strip_prefix(root()).unwrap().with_extension("");
        tests.extend(test_functions(&read(&file)).into_iter().map(|function| (module.clone(), function)));
    }
    let exists = |name: &str| match name.strip_suffix("::") {
        Some(wanted) => tests.iter().any(|(module, _)| module.ends_with(wanted) || module.ends_with(Path::new(wanted).join("tests"))),
        None => tests.iter().any(|(_, function)| function.contains(name)),
    };

    let mut names = promises().concat();
    assert!(!names.is_empty(), "docs/reference/promises.md has no promises");
    names.retain(|name| !exists(name));
    assert!(names.is_empty(), "docs/reference/promises.md names tests that do not exist: {names:?}");
}

#[test]
fn every_relative_link_resolves() {
    let mut checked = 0;
    let mut broken = Vec::new();
    for page in files(&root().join("docs"), "md").into_iter().chain([root().join("README.md")]) {
        for link in links(&read(&page)).into_iter().filter(|link| !link.contains("://")) {
            checked += 1;
            if !resolves(&page, &link) {
                broken.push(format!("{}: {link}", page.display()));
            }
        }
    }
    assert!(checked > 0, "the manual has no links");
    assert!(broken.is_empty(), "broken links: {broken:#?}");
}
