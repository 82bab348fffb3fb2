//! Merges the findings of all nodes, and adds those about unresponsive or failed nodes and a missing leader. The
//! functions are pure.

use std::collections::BTreeMap;

use super::{ClusterDiagnosis, Diagnosis, NodeActivity, NodeFinding};
use crate::cluster::Members;
pub(crate) use crate::membership_findings::membership_findings;
pub use crate::membership_findings::sort;

/// All findings, most severe first. `members` is `None` for a standalone node.
pub(crate) fn gather(members: Option<&Members>, results: BTreeMap<u64, Result<Diagnosis, String>>) -> ClusterDiagnosis {
    let unresponsive =
        results.iter().filter_map(|(node, result)| Some((*node, result.as_ref().err()?.clone()))).collect();
    let mut findings = members.map_or_else(Vec::new, |members| membership_findings(members, &unresponsive));
    let mut nodes = Vec::new();
    for (node, result) in results {
        let Ok(Diagnosis { findings: node_findings, figures: activity }) = result else { continue };
        findings.extend(node_findings.into_iter().map(|finding| NodeFinding { node: Some(node), finding }));
        nodes.push(NodeActivity { node, figures: activity });
    }
    sort(&mut findings);
    ClusterDiagnosis { findings, nodes }
}

#[cfg(test)]
mod tests {
    use super::{
        super::{Finding, Severity},
        *,
    };

    fn finding(severity: Severity, what: &str) -> Finding {
        Finding { severity, what: what.into(), why: "so".into(), advice: "do".into() }
    }

    #[test]
    fn findings_of_all_nodes_are_sorted_by_severity() {
        let diagnosis = |findings| Ok(Diagnosis { findings, ..Diagnosis::default() });
        let results = BTreeMap::from([
            (1, diagnosis(vec![finding(Severity::Warning, "cpu"), finding(Severity::Info, "ram")])),
            (2, diagnosis(vec![finding(Severity::Critical, "source-down"), finding(Severity::Warning, "cpu")])),
            (3, Err("no answer: connection refused".to_owned())),
        ]);
        let all = gather(Some(&Members::example(&["serving"; 3])), results);
        let rows: Vec<_> = all.findings.iter().map(|found| (found.node, found.finding.what.as_str())).collect();
        let expected =
            [(Some(3), "node-silent"), (Some(2), "source-down"), (Some(1), "cpu"), (Some(2), "cpu"), (Some(1), "ram")];
        assert_eq!(rows, expected);
        assert_eq!(all.nodes.iter().map(|node| node.node).collect::<Vec<_>>(), [1, 2]);
        let text = serde_json::to_string(&all).unwrap();
        assert_eq!(serde_json::from_str::<ClusterDiagnosis>(&text).unwrap(), all, "{text}");
        assert_eq!(gather(None, BTreeMap::from([(1, diagnosis(vec![]))])).findings, []);
    }

    #[test]
    fn missing_node_finding_depends_on_state_and_role() {
        let unresponsive = BTreeMap::from([(2, "refused".to_owned())]);
        type Expected = Option<(&'static str, Severity)>;
        let table: &[(&str, &str, Expected)] = &[
            ("serving", "voter", Some(("node-silent", Severity::Critical))),
            ("draining", "learner", Some(("node-silent", Severity::Critical))),
            ("lost", "voter", Some(("voter-lost", Severity::Warning))),
            ("lost", "-", Some(("node-lost", Severity::Info))),
            ("joining", "-", None),
        ];
        for (state, role, expected) in table {
            let mut members = Members::example(&["serving"; 3]);
            (members.nodes[1].state, members.nodes[1].role) = ((*state).into(), (*role).into());
            let findings = membership_findings(&members, &unresponsive);
            let found = findings.first().map(|found| (found.finding.what.as_str(), found.finding.severity));
            assert_eq!(found, *expected, "{state} {role}");
        }
        let leaderless = Members { leader: None, ..Members::example(&["serving"; 3]) };
        assert_eq!(membership_findings(&leaderless, &BTreeMap::new())[0].finding.what, "no-leader");
    }
}
