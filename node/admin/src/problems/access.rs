//! Problems of access: clients that a default refuses, and grants that only an upgrade has stated.

use std::time::Duration;

use crate::{
    Admin,
    finding::{Finding, Severity, add_finding},
};

/// How long a refused port or version is reported.
const REFUSAL_LIFETIME: Duration = Duration::from_secs(600);
const SHOWN: usize = 10;

pub(super) fn add(admin: &Admin, findings: &mut Vec<Finding>) {
    let tree = admin.server.namespace.tree();
    let refusals = tree.exports().iter().filter_map(|export| Some((&export.name, export.port_refusal()?)));
    for (export, (client, _)) in refusals.filter(|(_, (_, at))| at.elapsed() < REFUSAL_LIFETIME).take(SHOWN) {
        let why = format!("{export} has refused {client}, which calls from a port above 1023");
        let advice = "Mount without noresvport. If the port is changed on the way, as by NAT, state `insecure` in the export, \
                      which lets any user of its clients claim any user ID.";
        add_finding(findings, Severity::Warning, "port-refused", why, advice);
    }
    let refusal = admin.server.version_refusal.lock().clone();
    if let Some((client, version, _)) = refusal.filter(|(.., at)| at.elapsed() < REFUSAL_LIFETIME) {
        let why = format!("{client} was refused, because it uses {version}");
        let advice = format!("Mount there with {}.", admin.server.served_versions());
        add_finding(findings, Severity::Warning, "version-refused", why, &advice);
    }
    if let Some(name) = admin.server.namespace.hosts.silence() {
        let why =
            format!("the name service does not answer for {name}; known clients keep their access, and others wait");
        let advice =
            "Check DNS and the netgroups on this node, as with `getent hosts ADDRESS` and `getent netgroup NAME`.";
        add_finding(findings, Severity::Warning, "name-service-silent", why, advice);
    }
    let discovered = admin.exports.iter().flat_map(|exports| exports.without_clients());
    let discovered = discovered.map(|export| {
        format!("{export} admits no client, because the file server's list for it has none of its rule's")
    });
    for why in discovered.chain(tree.exports().iter().flat_map(|export| export.volume_obstacles())).take(SHOWN) {
        let advice = "List the clients at the file server, or state follow_clients=off in the export.";
        add_finding(findings, Severity::Warning, "no-client-admitted", why, advice);
    }
    add_assumptions(admin, findings);
}

fn add_assumptions(admin: &Admin, findings: &mut Vec<Finding>) {
    for export in admin.exports.iter().flat_map(|exports| exports.assumed()).take(SHOWN) {
        let why = format!("{export} has options that releases before 0.4.0 assumed, and no operator has chosen them");
        let advice = match admin.cluster {
            Some(_) => {
                "`forebay export list` shows them. Narrow or confirm them with `forebay export set`, as with `secure` or `insecure`."
            }
            None => {
                "`forebay export list` shows them. State the clients, `ro` or `rw`, `secure` or `insecure`, follow_clients=, \
                     policy=, serve_stale= and locks= in the export's line, and reload the node."
            }
        };
        add_finding(findings, Severity::Warning, "assumed-access", why, advice);
    }
    let has_former_defaults = admin.server.plane.read(forebay_meta::State::has_former_defaults);
    let stated = &admin.stated;
    for (is_stated, assumed, alternative) in [
        (
            stated.has_persistent_disks.is_some() || admin.cluster.is_none(),
            "--persistent-disks false",
            "true if its data directory survives a reboot",
        ),
        (stated.has_balancer.is_some(), "--balancer any", "none if clients mount the nodes' own addresses"),
        (stated.id_domain.is_some(), "--id-domain any", "the domain of your users"),
    ] {
        if has_former_defaults && !is_stated {
            let why = format!("this node keeps {assumed}, which releases before 0.4.0 assumed");
            add_finding(
                findings,
                Severity::Warning,
                "assumed-settings",
                why,
                &format!("State that, or {alternative}, and restart the node."),
            );
        }
    }
}
