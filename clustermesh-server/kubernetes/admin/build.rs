//! Lists the files of the Helm chart, so that the programs carry all of them.

use std::error::Error;
use std::fmt::Write as _;
use std::path::Path;

const CHART: &str = "../../../deploy/kubernetes/chart";

fn main() -> Result<(), Box<dyn Error>> {
    println!("cargo::rerun-if-changed={CHART}");
    let mut paths = Vec::new();
    for directory in ["", "crds/", "templates/"] {
        for entry in std::fs::read_dir(Path::new(CHART).join(directory))? {
            let entry = entry?;
            let name = entry.file_name().to_string_lossy().into_owned();
            if entry.path().is_file() && !name.starts_with('.') {
                paths.push(format!("{directory}{name}"));
            }
        }
    }
    paths.sort();
    let mut code = String::new();
    for path in paths {
        let file = format!("concat!(env!(\"CARGO_MANIFEST_DIR\"), \"/{CHART}/{path}\")");
        writeln!(code, "({path:?}, include_str!({file})),")?;
    }
    let out = Path::new(&std::env::var("OUT_DIR")?).join("chart.rs");
    Ok(std::fs::write(out, format!("&[{code}]"))?)
}
