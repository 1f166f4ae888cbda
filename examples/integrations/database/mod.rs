//! Runs a drill against SQLite, and against PostgreSQL (through `psql`) if `LEASEHOLD_POSTGRES` is
//! set to a connection string. Drills create and replace tables named `drill_*`.

use std::process::{self, Command};
use std::{env, fs};

use rusqlite::OptionalExtension;

pub(crate) type Result<T> = std::result::Result<T, Box<dyn std::error::Error + Send + Sync>>;

/// Either `sqlite:PATH` or a PostgreSQL connection string.
pub(crate) struct Database(pub(crate) String);

pub(crate) fn for_each(drill: fn(&Database) -> Result<()>) -> Result<()> {
    println!("SQLite:");
    let path = env::temp_dir().join(format!("leasehold-drill-{}.db", process::id()));
    let result = drill(&Database(format!("sqlite:{}", path.display())));
    let _ = fs::remove_file(path);
    result?;

    if let Ok(connection_string) = env::var("LEASEHOLD_POSTGRES") {
        println!("\nPostgreSQL:");
        drill(&Database(connection_string))
    } else if env::var_os("LEASEHOLD_CI").is_some() {
        Err("LEASEHOLD_POSTGRES must be set in CI".into())
    } else {
        println!("\nPostgreSQL: skipped, because LEASEHOLD_POSTGRES is not set");
        Ok(())
    }
}

impl Database {
    /// Runs a statement and returns the integer in its first row, if there is one.
    pub(crate) fn query(&self, sql: &str) -> Result<Option<i64>> {
        if let Some(path) = self.0.strip_prefix("sqlite:") {
            let connection = rusqlite::Connection::open(path)?;
            return Ok(connection.query_row(sql, (), |row| row.get(0)).optional()?);
        }
        let args = ["-XAtq", "--command", sql, "--dbname", &self.0];
        let output = Command::new("psql").args(args).output();
        let output = output.map_err(|error| format!("failed to run psql: {error}"))?;
        if !output.status.success() {
            return Err(format!("{sql}: {}", String::from_utf8_lossy(&output.stderr)).into());
        }
        let rows = String::from_utf8(output.stdout)?;
        Ok(rows.lines().next().map(str::parse).transpose()?)
    }

    /// Runs an `INSERT` or `UPDATE` and returns whether it affected any row.
    pub(crate) fn write(&self, sql: &str) -> Result<bool> {
        Ok(self.query(&format!("{sql} RETURNING 1"))?.is_some())
    }

    pub(crate) fn recreate_table(&self, table: &str, columns: &str) -> Result<()> {
        self.query(&format!("DROP TABLE IF EXISTS {table}"))?;
        self.query(&format!("CREATE TABLE {table} ({columns})"))?;
        Ok(())
    }
}
