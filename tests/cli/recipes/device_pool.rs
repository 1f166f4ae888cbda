use leasehold::{Batch, Client};
use std::{env, error::Error, fs, process::Command};

const DEVICES: [&str; 3] = ["gpu:0", "gpu:1", "gpu:2"];
const SCRIPT: &str = r#"./encoder "$LEASEHOLD_NAME" "$1" || { sleep 5; exit 1; }"#;

fn encode(file: &str) -> Result<(), Box<dyn Error>> {
    let status = Command::new("leasehold")
        .args(["run", "--max-hold", "1h", "--any", &DEVICES.join(",")])
        .args(["--", "sh", "-c", SCRIPT, "sh", file])
        .status()?;
    if !status.success() {
        return Err(format!("encoding failed with {status}").into());
    }
    Ok(())
}

fn encode_all(date: &str) -> Result<(), Box<dyn Error>> {
    let client = Client::from_env()?;
    let list = fs::read_to_string(format!("{date}.txt"))?;
    let lines = list.trim_start_matches('\u{feff}').lines().map(str::trim);
    let files: Vec<_> = lines.filter(|line| !line.is_empty()).collect();
    if files.is_empty() {
        return Err(format!("no videos in {date}.txt").into());
    }
    Batch::new(files, |file| client.job(format!("encode:{date}:{file}")))
        .with_threads(DEVICES.len())
        .run(|file, _run| encode(file))?;
    Ok(())
}

fn main() -> Result<(), Box<dyn Error>> {
    encode_all(&env::args().nth(1).ok_or("usage: encode DATE")?)
}
