//! Compares results with the values that they are meant to reach.

#[derive(Clone, Copy)]
pub(crate) enum Limit {
    AtLeast(f64),
    AtMost(f64),
}

/// A result, and its target.
pub(crate) struct Goal {
    pub(crate) label: String,
    pub(crate) value: f64,
    pub(crate) limit: Limit,
}

/// Renders a Markdown table, or nothing if there are no `goals`.
pub(crate) fn table(goals: &[Goal]) -> String {
    if goals.is_empty() {
        return String::new();
    }
    let mut out = String::from("| Measurement | Result | Target | Met |\n|---|--:|--:|---|\n");
    for goal in goals {
        let Goal { label, value, .. } = goal;
        let (target, is_met) = match goal.limit {
            Limit::AtLeast(limit) => (format!("At least {limit}"), *value >= limit),
            Limit::AtMost(limit) => (format!("At most {limit}"), *value <= limit),
        };
        let decimals = if value.fract() == 0.0 { 0 } else { 2 };
        let verdict = if is_met { "Yes" } else { "**No**" };
        out += &format!("| {label} | {value:.decimals$} | {target} | {verdict} |\n");
    }
    out
}
