//! Export options that earlier releases have stored, and that mean something else today.

/// Today's form of an option. `None` if it has no effect.
pub fn current_option(option: &str) -> Option<String> {
    match option {
        // A node of 0.3.0 would grant write delegations.
        "delegations=on" => Some("delegations=read".into()),
        "source_quotas=auto" | "source_quotas=none" => None,
        _ => Some(option.into()),
    }
}
