//! Exports lock metrics to Prometheus. Any exporter for `metrics` 0.25 works the same way.
//!
//! ```text
//! cargo run -p leasehold-examples --bin metrics
//! ```

use leasehold::testing::Server; // Requires the `testing` feature.
use metrics_exporter_prometheus::PrometheusBuilder;

fn main() -> Result<(), Box<dyn std::error::Error>> {
    // In your program: PrometheusBuilder::new().install()?
    let exporter = PrometheusBuilder::new().install_recorder()?;

    let server = Server::start()?;
    let client = server.client();
    for period in ["2026-10", "2026-11", "2026-12"] {
        client.mutex(format!("settle:{period}")).lock()?.unlock()?;
    }

    let text = exporter.render();
    println!("{text}");
    assert!(text.contains("leasehold_acquired_total 3"));
    assert!(text.contains("leasehold_hold_seconds_count 3"));
    Ok(())
}
