//! Floating addresses on real processes and kernels, without load. The scenarios add clients.

use std::{
    io::{ErrorKind, Read as _, Write as _},
    net::{IpAddr, Ipv6Addr, TcpStream},
    time::Duration,
};

use anyhow::{Result, ensure};
use forebay_chaos::{
    invariants::one_address_holder,
    lab::{
        auto_scaling,
        cluster::{Cluster, Frontend, Options},
        net::Net,
    },
};

const SECOND: Duration = Duration::from_secs(1);

/// A connection on which an NFS NULL call has been answered.
fn connect(cluster: &Cluster<'_>, address: IpAddr) -> Result<TcpStream> {
    let mut stream = cluster.net().connect((address, 2049).into(), 20 * SECOND)?;
    stream.write_all([0x8000_0028, 1, 0, 2, 100_003, 4, 0, 0, 0, 0, 0].map(u32::to_be_bytes).as_flattened())?;
    stream.read_exact(&mut [0; 28])?;
    Ok(stream)
}

fn wait_for_balance(cluster: &Cluster<'_>, nodes: &[usize]) -> Result<()> {
    let monitor = cluster.addresses()?;
    cluster.wait_until(&format!("nodes {nodes:?} share the addresses"), |_| monitor.is_balanced(nodes))
}

fn wait_for_problem(cluster: &Cluster<'_>, node: usize, text: &str, is_present: bool) -> Result<()> {
    cluster.wait_until(&format!("the problem `{text}` is present: {is_present}"), |cluster| {
        cluster.admin_get(cluster.address(node), "/v1/problems").is_ok_and(|it| it.contains(text) == is_present)
    })
}

fn addresses_follow_faults(frontend: Frontend) -> Result<()> {
    let net = Net::create()?;
    let mut cluster = Cluster::start(&net, Options { frontend, ..Options::default() })?;

    // A frozen node sends nothing, and neither does an idle client. Only a tickle ends their connection.
    let address = cluster.addresses()?.addresses_of(0)[0];
    let mut idle = connect(&cluster, address)?;
    std::thread::sleep(2 * SECOND);
    cluster.signal_node(0, libc::SIGSTOP);
    let read = idle.read(&mut [0]).map_err(|error| error.kind());
    ensure!(read == Err(ErrorKind::ConnectionReset), "{read:?}");
    connect(&cluster, address)?;
    wait_for_balance(&cluster, &[1, 2])?;
    cluster.signal_node(0, libc::SIGCONT);
    cluster.wait_until_converged()?;

    // A node that is cut off learns of the move only from the network.
    cluster.filter(1, &["iif != lo drop".into()])?;
    wait_for_balance(&cluster, &[0, 2])?;
    cluster.filter(1, &[])?;
    cluster.wait_until_converged()?;
    ensure!(!one_address_holder::check(Some(cluster.addresses()?.longest_overlap())).is_broken());

    // Without a quorum a node keeps its addresses, even after they have expired, and takes no others.
    let own = cluster.addresses()?.addresses_of(2);
    [0, 1].into_iter().for_each(|node| cluster.kill_node(node));
    cluster.signal_node(2, libc::SIGSTOP);
    let monitor = cluster.addresses()?;
    cluster.wait_until("all addresses expire", |_| monitor.holders().values().all(Vec::is_empty))?;
    std::thread::sleep(2 * SECOND);
    cluster.signal_node(2, libc::SIGCONT);
    own.iter().try_for_each(|address| connect(&cluster, *address).map(drop))?;
    ensure!(cluster.command(2, &["addresses"])?.starts_with("no quorum"));

    // The planted fault: a machine keeps an address.
    let other = *monitor.holders().keys().find(|address| !own.contains(address)).expect("there are more");
    cluster.machine(1).ip(&["addr", "add", &other.to_string(), "dev", "lo"])?;
    std::thread::sleep(3 * SECOND);
    ensure!(monitor.addresses_of(2) == own, "{:?}", monitor.holders());
    cluster.start_node(0)?;
    let monitor = cluster.addresses()?;
    cluster
        .wait_until("the fault is caught", |_| one_address_holder::check(Some(monitor.longest_overlap())).is_broken())
}

#[test]
fn ipv4_addresses_follow_faults() -> Result<()> {
    addresses_follow_faults(Frontend::floating())
}

#[test]
fn ipv6_addresses_follow_faults() -> Result<()> {
    addresses_follow_faults(Frontend::Floating(
        (0..7).map(|it| Ipv6Addr::new(0xfd72, 0, 0, 0, 0, 0, 1, it).into()).collect(),
    ))
}

#[test]
fn node_that_cannot_reach_the_source_gives_up_its_addresses_and_returns() -> Result<()> {
    let net = Net::create()?;
    let cluster = Cluster::start(&net, Options { frontend: Frontend::floating(), ..Options::default() })?;
    let (good, sick) = (0, 2);
    cluster.filter(sick, &["tcp sport 2049 drop".into()])?;
    // A node notices the fault at its next call to the source. Asking for problems makes one.
    wait_for_problem(&cluster, good, "is in quarantine: it cannot reach", true)?;
    wait_for_balance(&cluster, &[0, 1])?;
    ensure!(cluster.admin_get(cluster.address(sick), "/healthz").is_err());
    cluster.filter(sick, &["tcp dport 2050 drop".into()])?;
    wait_for_balance(&cluster, &[0, 1, 2])?;
    wait_for_problem(&cluster, good, "node-quarantined", false)?;
    wait_for_problem(&cluster, good, "peer-port-blocked", true)
}

#[test]
fn address_of_another_machine_or_subnet_is_reported_and_not_taken() -> Result<()> {
    let net = Net::create()?;
    // The first is the source's.
    let node_options = vec!["--floating-addresses=10.72.0.2,10.71.0.99".into()];
    let cluster =
        Cluster::start(&net, Options { nodes: 1, frontend: Frontend::floating(), node_options, ..Options::default() })?;
    wait_for_problem(&cluster, 0, "cannot take 10.72.0.2: another machine answers for it", true)?;
    wait_for_problem(&cluster, 0, "no node holds 10.71.0.99", true)?;
    cluster.machine(0).ip(&["addr", "add", "10.71.0.98/29", "dev", "eth0"])?;
    wait_for_problem(&cluster, 0, "address-unserved", false)?;
    let list = cluster.command(0, &["addresses"])?;
    ensure!(list.lines().any(|line| line.starts_with("10.72.0.2 ") && line.contains("moving")), "{list}");
    Ok(())
}

#[test]
fn ec2_addresses_follow_a_spot_interruption_and_a_scale_in() -> Result<()> {
    let (net, policy) = (Net::create()?, "../deploy/terraform/node-policy.json".into());
    let life_cycles = vec!["on-demand", "on-demand", "on-demand", "spot"];
    let group = Some(auto_scaling::Options { life_cycles, hook_seconds: 120, policy, secrets: Vec::new() });
    let mut cluster =
        Cluster::start(&net, Options { nodes: 4, group, frontend: Frontend::floating(), ..Options::default() })?;
    let instances: Vec<String> = cluster.group()?.instances().iter().map(|it| it.id.clone()).collect();
    let wait_for_ec2 = |cluster: &Cluster<'_>| {
        let (group, monitor, running) = (cluster.group()?, cluster.addresses()?, cluster.running());
        let agrees = |node: &usize| {
            group.secondary_addresses(&net, &instances[*node]).is_ok_and(|it| it == monitor.addresses_of(*node))
        };
        cluster.wait_until("EC2 routes each address to its holder", |_| {
            monitor.is_balanced(&running) && running.iter().all(agrees)
        })
    };
    let terminate = |cluster: &mut Cluster<'_>, node: usize| {
        cluster.imds(node)?.set("autoscaling/target-lifecycle-state", Some("Terminated".into()));
        cluster.group()?.terminate(&net, &instances[node])?;
        cluster.wait_for_exit(node, 100 * SECOND)
    };
    wait_for_ec2(&cluster)?;
    cluster
        .wait_until("the launch hooks are complete", |it| (0..4).all(|node| it.log(node).contains("hook completed")))?;

    // The addresses go to the nodes that EC2 does not refuse. Only a node with the fewest is sure to be offered one.
    let monitor = cluster.addresses()?;
    let (moving, refused) =
        (monitor.addresses_of(3), (0..3).min_by_key(|node| monitor.addresses_of(*node).len()).unwrap());
    cluster.group()?.set_failure(&net, &instances[refused], "denied")?;
    cluster.set_spot_notice(3, Some(120 * SECOND));
    wait_for_problem(&cluster, refused, "UnauthorizedOperation", true)?;
    terminate(&mut cluster, 3)?;
    moving.iter().try_for_each(|address| connect(&cluster, *address).map(drop))?;
    cluster.group()?.set_failure(&net, &instances[refused], "none")?;
    wait_for_ec2(&cluster)?;

    // EC2 moves an address after its reply, so the next holder must have it before the former gives it up.
    let moving = cluster.addresses()?.addresses_of(2);
    ensure!(!moving.is_empty());
    terminate(&mut cluster, 2)?;
    wait_for_ec2(&cluster)?;
    for address in moving {
        let times = |node, what: &str| -> Vec<String> {
            let (log, text) = (cluster.log(node), format!("{what} a floating address address={address}"));
            log.lines()
                .filter(|line| line.contains(&text))
                .filter_map(|it| Some(it.split_once(' ')?.0.into()))
                .collect()
        };
        let held = times(2, "holding").pop().unwrap()..times(2, "released").pop().unwrap();
        let taken = [times(0, "holding"), times(1, "holding")].concat();
        ensure!(taken.iter().any(|at| held.contains(at)), "{address}: held {held:?}, taken at {taken:?}");
    }
    Ok(())
}
