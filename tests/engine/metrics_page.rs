//! The tables in `metrics.md` are generated from the metrics table and must match it.
//!
//! `UPDATE_DOCS=1` regenerates them. The surrounding prose is handwritten.

use std::fmt::Write as _;
use std::path::Path;

use unanimity::observe::metrics::SECTIONS;

const BEGIN: &str = "<!-- metrics -->\n";
const END: &str = "<!-- end of metrics -->\n";

/// The tables of `docs/reference/metrics.md`, in Markdown.
fn page_table() -> String {
    let mut page = String::new();
    for (index, (section, metrics)) in SECTIONS.iter().enumerate() {
        let gap = if index == 0 { "" } else { "\n" };
        let _ =
            write!(page, "{gap}### {section}\n\n| name | type | unit | labels | description |\n");
        page.push_str("| --- | --- | --- | --- | --- |\n");
        for metric in *metrics {
            let labels: Vec<_> = metric.labels.iter().map(|label| format!("`{label}`")).collect();
            let (name, kind, unit) = (metric.name, metric.kind.as_str(), metric.unit);
            let (labels, help) = (labels.join(", "), metric.help);
            let _ = writeln!(page, "| `{name}` | {kind} | {unit} | {labels} | {help} |");
        }
    }
    page
}

#[test]
fn the_page_has_the_metrics_as_they_are() {
    let path = Path::new(env!("CARGO_MANIFEST_DIR")).join("docs/reference/metrics.md");
    let page = std::fs::read_to_string(&path).expect("the page is there");
    let (before, rest) = page.split_once(BEGIN).expect("the page says where the metrics begin");
    let (_, after) = rest.split_once(END).expect("the page says where the metrics end");
    let printed = format!("{before}{BEGIN}\n{}\n{END}{after}", page_table());
    if std::env::var_os("UPDATE_DOCS").is_some() {
        std::fs::write(&path, &printed).expect("the page can be written");
    } else {
        assert!(page == printed, "metrics.md differs from the metrics; run `make docs`");
    }
}
