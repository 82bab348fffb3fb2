//! Finalisation, and the rules of cluster version 2.

use super::*;

fn apply(state: &mut State, command: Command) -> Reply {
    state.apply(&command, &mut Changes::default())
}

fn start(state: &mut State, node: u64) -> (NodeId, u32) {
    let text = String::new;
    let description =
        NodeDescription { nfs: text(), peer: text(), control: text(), zone: text(), weight: 1, may_vote: true };
    let node = NodeId(node);
    apply(state, Command::Join { node, description });
    let Reply::Epoch(epoch) = apply(state, Command::StartEpoch { node }) else { panic!("no epoch") };
    apply(state, Command::SetNodeState { node, epoch, state: NodeState::Serving });
    (node, epoch)
}

fn finalize(state: &mut State, checked: Vec<(NodeId, u32)>) -> Reply {
    apply(state, Command::Finalize { version: 2, checked })
}

fn reloaded(state: &State) -> State {
    let mut loaded = State::default();
    state.rows().iter().for_each(|row| loaded.load(row.table as u8, &row.key, row.value.as_ref().unwrap()).unwrap());
    loaded
}

#[test]
fn finalisation_is_refused_if_an_unchecked_process_runs() {
    let mut state = State::default();
    let checked = vec![start(&mut state, 1), start(&mut state, 2)];
    let restarted = start(&mut state, 2);
    assert!(matches!(finalize(&mut state, checked.clone()), Reply::Refused(_)));
    assert!(!state.removes_node_keys());
    assert_eq!(finalize(&mut state, vec![checked[0], restarted]), Reply::Done);
    assert_eq!(reloaded(&state).cluster_version(), 2);
}

#[test]
fn node_ids_go_beyond_65536_once_finalised() {
    let admit = |state: &mut State, key: u64| apply(state, Command::AdmitNode { key: Bytes(key.to_be_bytes().into()) });
    let mut state = State::default();
    let mut rows = Changes::default();
    (1..=65_536_u64).for_each(|id| rows.put(Table::NodeKeys, id.to_be_bytes(), &NodeId(id)));
    rows.take().iter().for_each(|row| state.load(row.table as u8, &row.key, row.value.as_ref().unwrap()).unwrap());
    let oldest = start(&mut state, 1);
    assert!(matches!(admit(&mut state, 65_537), Reply::Refused(_)), "the released rule holds until finalisation");
    finalize(&mut state, vec![oldest]);
    (65_537..65_600).for_each(|id| assert_eq!(admit(&mut state, id), Reply::Node(NodeId(id))));
    assert_eq!(admit(&mut state, 1), Reply::Node(NodeId(1)), "a member keeps its key");
    assert_eq!(state.rows().iter().filter(|row| row.table == Table::NodeKeys).count(), 1_025);
}

#[test]
fn cluster_budget_has_one_balance_and_follows_demand() {
    let mut state = State::default();
    let nodes: Vec<_> = (1..=4).map(|node| start(&mut state, node).0).collect();
    let record = ExportRecord { source: "nfs://filer/".into(), options: Vec::new() };
    apply(&mut state, Command::PutExport { name: "/data".into(), record });
    let terms = BudgetTerms { baseline: 100, balance_max: 10_000, initial_balance: 5_000 };
    for (node, bytes, is_limited) in [(nodes[0], 1_000, true), (nodes[1], 1_000, true), (nodes[2], 50, false)] {
        let spending = Spending { bytes, period_ms: 1_000, is_limited, ..Spending::new("/data".into(), node, terms) };
        assert_eq!(apply(&mut state, Command::SpendBudget(spending)), Reply::Done);
    }
    assert_eq!(reloaded(&state), state);
    let budget = state.exports.budget("/data").unwrap();
    assert_eq!([0, 2_000, 1_000_000].map(|now_ms| budget.balance(now_ms)), [2_950, 3_150, 10_000]);
    let per_mille = |now_ms| nodes.iter().map(move |node| (budget.share(*node, (1_000.0, 4), now_ms) * 1e3).round());
    assert_eq!(per_mille(0).collect::<Vec<_>>(), [425.0, 425.0, 125.0, 25.0]);
    assert_eq!(per_mille(3_000).collect::<Vec<_>>(), [250.0; 4], "a silent node's demand expires");
    apply(&mut state, Command::RemoveExport { name: "/data".into() });
    assert_eq!(state.exports.budget("/data"), None);
}

#[test]
fn job_changes_apply_only_to_their_revision_and_within_the_limits() {
    use super::{JOBS_MAX, JobChange, JobRecord};
    let mut state = State::default();
    let mut change = |name: &str, change| apply(&mut state, Command::ChangeJob { name: name.into(), change });
    let put = |expected, revision, bytes| JobChange::Put {
        expected,
        record: JobRecord::new(revision, vec![1; bytes], vec![]),
    };
    let set = |revision, status| JobChange::SetStatus { revision, status: Bytes(vec![status]) };
    let replies = [put(None, 1, 1), put(None, 1, 1), put(None, 2, 1), put(Some(1), 2, 1), set(2, 7), set(1, 8)]
        .map(|it| change("a", it) == Reply::Done);
    assert_eq!(replies, [true, true, false, true, true, false]);
    assert!(matches!(change("long", put(None, 1, 256 << 10)), Reply::Refused(_)));
    (1..JOBS_MAX).for_each(|number| assert_eq!(change(&number.to_string(), put(None, 1, 1)), Reply::Done));
    assert!(matches!(change("more", put(None, 1, 1)), Reply::Refused(_)));
    assert_eq!([JobChange::Remove, set(1, 1)].map(|it| change("1", it)), [Reply::Done, Reply::Absent]);
    assert_eq!(state.jobs()["a"].status.0, [7]);
    assert_eq!(reloaded(&state), state);
}

#[test]
fn only_the_target_claims_an_address_and_offers_end_with_their_process() {
    let (mut state, address) = (State::default(), [10, 0, 0, 1].into());
    let [(one, first), (two, second)] = [1, 2].map(|node| start(&mut state, node));
    let offer =
        |node, epoch| AddressChange::Offer(node, AddressOffer::new(epoch, std::sync::Arc::new([address].into()), 1));
    let (assign, claim) =
        (|node| AddressChange::Assign(vec![(address, Some(node))]), |node| AddressChange::Claim(address, node));
    let replies =
        [offer(one, first), offer(two, first), offer(two, second), assign(one), claim(one), assign(two), claim(one)]
            .map(|change| apply(&mut state, Command::ChangeAddresses(change)) == Reply::Done);
    assert_eq!(replies, [true, false, true, true, true, true, false]);
    start(&mut state, 1);
    assert_eq!(state.floating_addresses().assignments[&address], AddressAssignment::new(two, Some(one)));
    assert_eq!(reloaded(&state), state);
    let rows = state.rows().into_iter().filter(|row| row.key.starts_with(addresses::FLOATING));
    assert_eq!(rows.map(|row| restore::is_backed_up(row.table as u8, &row.key, &[])).collect::<Vec<_>>(), [false; 2]);
    apply(&mut state, Command::Leave { node: two });
    assert_eq!(*state.floating_addresses(), FloatingAddresses::default());
}
