//! Problems of a node itself: its quorum, its disk, its backups, its pins, its configuration and its clients.

use super::NO_QUORUM;
use crate::{
    Admin,
    finding::{Finding, Severity, add_finding},
    jobs,
};

const PINS_SHOWN: usize = 10;
const EDITS_SHOWN: usize = 10;
const CLIENTS_SHOWN: usize = 3;

pub(super) fn add(admin: &Admin, findings: &mut Vec<Finding>) {
    let recovery = admin.recovery.as_ref();
    let expects_lease = admin.cluster.as_ref().is_some_and(|cluster| !cluster.is_quarantined());
    if expects_lease && admin.health.is_serving() && !admin.server.may_mutate() {
        let obstacle = recovery.and_then(|recovery| recovery.obstacle());
        let obstacle = obstacle.map(|it| format!("; this node does not recover the cluster: {it}")).unwrap_or_default();
        let why = format!("no quorum: reads continue, but changes and locks are blocked{obstacle}");
        let advice = "Start the stopped voters with their data directories, or repair the network between the nodes. \
            If they are lost for good, run `forebay recover`.";
        add_finding(findings, Severity::Critical, NO_QUORUM, why, advice);
    }
    let stats = admin.network.cache().map(|cache| cache.stats()).unwrap_or_default();
    let has_failed = stats.degraded;
    if let Some(cause) = admin.network.store_error().or(has_failed.then_some("its device has failed or hangs")) {
        let why = match stats.nvme.capacity {
            0 => format!("the NVMe store is not in use, so the node caches in RAM only: {cause}"),
            _ => format!(
                "an NVMe store is not in use, so the node caches its share in RAM only or on other disks: {cause}"
            ),
        };
        let advice = "Check --cache and the kernel log, and repair or replace the disk. A store that was unusable at the start needs a restart.";
        add_finding(findings, Severity::Critical, "nvme-degraded", why, advice);
    }
    for status in admin.backup.iter().flat_map(|backup| backup.statuses()) {
        if let Some(error) = status.error {
            let advice = "Let root of the nodes write there, or give that export backup=off and the nodes --backup-to. --backup off \
                          does without backups.";
            add_finding(
                findings,
                Severity::Warning,
                "backup-failed",
                format!("the backup to {} fails: {error}", status.to),
                advice,
            );
        }
    }
    findings.extend(recovery.and_then(|recovery| recovery.claims_error()).map(|error| lost_claims(&error)));
    if recovery.is_some_and(|recovery| recovery.is_astray()) {
        let why = "new nodes would not find the cluster's backups, and could form a second cluster".to_owned();
        let advice = "Put one of the cluster's writable exports, or --backup-to with a URL, in every node's \
            configuration, and restart the nodes in turn.";
        add_finding(findings, Severity::Warning, "backup-not-configured", why, advice);
    }
    if let Some(cause) = admin.health.unapplied.lock().clone() {
        let advice = "Check the file with `forebay config check`, and then reload or restart the node.";
        add_finding(
            findings,
            Severity::Warning,
            "reload-incomplete",
            format!("the configuration is not in effect: {cause}"),
            advice,
        );
    }
    for edit in admin.exports.iter().flat_map(|exports| exports.unapplied_edits()).take(EDITS_SHOWN) {
        let why = format!("the configuration of {} was edited, but the cluster does not have that change", edit.export);
        let advice = format!("Undo the edit, or apply it: {}", edit.command);
        add_finding(findings, Severity::Warning, "export-edit-not-applied", why, &advice);
    }
    add_foreign_programs(admin, findings);
    for status in jobs::failed_pins(admin).into_iter().take(PINS_SHOWN) {
        // Problems are public, so this names no path.
        let why = format!("a pin has failed for {} files or directories", status.totals.failed);
        let advice = "`forebay jobs` shows the failures. Remove their cause and pin the files again, or unpin them.";
        add_finding(findings, Severity::Warning, "pin-failed", why, advice);
    }
    for (name, address) in admin.server.duplicate_client_names() {
        let why = format!("two clients are named `{name}` and revoke each other's opens and locks; one is {address}");
        let advice = "Give each machine its own host name, or set its module parameter nfs.nfs4_unique_id.";
        add_finding(findings, Severity::Warning, "duplicate-client", why, advice);
    }
    add_data_servers(admin, findings);
    if let Some(lines) = forebay_telemetry::log_queue::STDERR.audit_losses() {
        let why = format!("the audit log has dropped {lines} lines, because the log was written too slowly");
        let advice = "Send the node's standard error to a faster disk or collector, and lift journald's rate limit.";
        add_finding(findings, Severity::Warning, "audit-lines-dropped", why, advice);
    }
    add_backup_gaps(admin, findings);
    for (id, name, address) in admin.server.silent_lock_holders().into_iter().take(CLIENTS_SHOWN) {
        let why = format!(
            "a client waits for a lock of the NFSv3 client `{name}` at {address}, which is silent and cannot be probed"
        );
        let advice = format!(
            "If that machine is gone, run `forebay clients evict {id}`. Let the nodes reach its lock manager, so that its locks end by themselves."
        );
        add_finding(findings, Severity::Warning, "silent-lock-holder", why, &advice);
    }
}

fn add_backup_gaps(admin: &Admin, findings: &mut Vec<Finding>) {
    let Some(keys) = admin.keys.as_ref().filter(|_| admin.cluster.is_some() && !admin.stated.refuses_backups) else {
        return;
    };
    let (lacks_key, lacks_place) = admin.server.plane.read(|state| {
        let (record, has_key) = (&state.exports.recovery, keys.may_write(state));
        (!has_key && state.exports.choices.has_stated_key, has_key && record.revision > 0 && record.places.is_empty())
    });
    if lacks_key {
        let why = "this node lacks the cluster's recovery key, so no backups are written while it leads".to_owned();
        add_finding(
            findings,
            Severity::Warning,
            "recovery-key-missing",
            why,
            "Restart it with the --recovery-key-file of the other nodes.",
        );
    }
    if lacks_place {
        let why = "no export takes backups, so all mounts become stale if the nodes lose their disks".to_owned();
        let advice = "Give all nodes --backup-to nfs://HOST/PATH, or accept that with --backup off.";
        add_finding(findings, Severity::Warning, "no-backup-place", why, advice);
    }
}

/// The cluster's place for claims cannot be used, for this reason.
pub(crate) fn lost_claims(reason: &str) -> Finding {
    let why = format!("an automatic recovery would need the place of the cluster's claims: {reason}");
    let advice = "Bring that file server back, or keep it until this problem ends. If it is lost for good, run \
        `forebay recover`.";
    Finding { severity: Severity::Warning, what: "claims-unreachable".into(), why, advice: advice.into() }
}

fn add_foreign_programs(admin: &Admin, findings: &mut Vec<Finding>) {
    let programs = admin.health.foreign_programs.lock().iter().copied().collect::<Vec<_>>().join(", ");
    if !programs.is_empty() {
        let why = format!("this machine's port mapper sends NFSv3 clients to another server for {programs}");
        let advice = "Mount other NFSv3 servers on this machine with nolock, or use NFSv4, and stop its own NFS server. \
            If no client needs the port mapper, set --port-mapper off.";
        add_finding(findings, Severity::Warning, "port-mapper-taken", why, advice);
    }
}

fn add_data_servers(admin: &Admin, findings: &mut Vec<Finding>) {
    let mut clients = admin.server.clients_without_data_server();
    clients.sort();
    let Some((_, data_server)) = clients.first() else { return };
    let mut names =
        clients.iter().take(CLIENTS_SHOWN).map(|(name, _)| format!("`{name}`")).collect::<Vec<_>>().join(", ");
    if clients.len() > CLIENTS_SHOWN {
        names += &format!(" and {} more clients", clients.len() - CLIENTS_SHOWN);
    }
    let why = format!("{names} cannot read from the pNFS data server at {data_server}, so reads go through the mount");
    let advice = "Let the clients reach every node's --client-address, or set pnfs=off. If they can, their dataserver_timeo \
        is shorter than a read from the source.";
    add_finding(findings, Severity::Warning, "data-server-unreachable", why, advice);
}
