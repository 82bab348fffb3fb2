//! An Auto Scaling group repairs its cluster without an operator. The printed times are those of debug builds.

use std::{fs, time::Instant};

use anyhow::{Context as _, Result, ensure};
use forebay_chaos::lab::{
    auto_scaling,
    cluster::{Cluster, Options},
    kernel_client::KernelClient,
    net::Net,
};

/// Three instances with backups, and `spares` that the group launches later.
fn group_of_three<'net>(net: &'net Net, spares: usize, key: &tempfile::NamedTempFile) -> Result<Cluster<'net>> {
    fs::write(key, "a recovery key for the instances of the laboratory")?;
    let (life_cycles, policy) = (vec!["on-demand"; 3 + spares], "../deploy/terraform/node-policy.json".into());
    let group = Some(auto_scaling::Options { life_cycles, hook_seconds: 600, policy, secrets: Vec::new() });
    let node_options = vec![format!("--recovery-key-file={}", key.path().display())];
    Cluster::start(net, Options { group, node_options, ..Options::default() })
}

fn instance(cluster: &Cluster<'_>, node: usize) -> Result<String> {
    Ok(cluster.group()?.instances()[node].id.clone())
}

fn wait_for_backup(cluster: &Cluster<'_>) -> Result<()> {
    cluster.wait_until("there are three voters, and the backup is current", |cluster| {
        let status = cluster.leader().and_then(|leader| cluster.status(leader));
        status.is_some_and(|status| {
            let voters = status.members.iter().flat_map(|it| &it.nodes).filter(|node| node.role != "learner");
            voters.count() == 3 && status.copies.iter().any(|backup| backup.is_current)
        })
    })
}

#[test]
fn kernel_clients_keep_their_lock_when_two_and_then_all_instances_vanish() -> Result<()> {
    let (net, key) = (Net::create()?, tempfile::NamedTempFile::new()?);
    let mut cluster = group_of_three(&net, 5, &key)?;
    let id = cluster.status(0).context("no status")?.cluster;
    let server = cluster.frontend(0).ip();
    let boot = |script| {
        KernelClient::new(script).variable("SERVER", server).limit(std::time::Duration::from_secs(480)).boot(&net)
    };
    let mut holder = boot(include_str!("guest/lock-holder.sh"))?;
    holder.wait_for("MARK round 0")?;
    let mut waiter = boot(include_str!("guest/lock-waiter.sh"))?;
    waiter.wait_for("MARK waiting")?;
    for (round, count) in [2, 3].into_iter().enumerate() {
        holder.wait_for(&format!("MARK round {round}"))?;
        wait_for_backup(&cluster)?;
        let victims = cluster.running()[..count].to_vec();
        for node in &victims {
            cluster.filter(*node, &["drop".into()])?;
            cluster.kill_node(*node);
            cluster.balancer().inspect(|balancer| balancer.deregister(cluster.address(*node)));
        }
        // The last one leaves the group, but for all that AWS says it still runs.
        let detached = instance(&cluster, victims[count - 1])?;
        cluster.group()?.detach(&net, &detached)?;
        victims[..count - 1].iter().try_for_each(|node| cluster.group()?.reclaim(&net, &instance(&cluster, *node)?))?;
        let started = Instant::now();
        (0..count).try_for_each(|_| cluster.add_node().map(drop))?;
        holder.signal(&format!("replaced-{round}"))?;
        cluster.wait_until("a node waits for the detached instance", |cluster| {
            let is_waiting = |line: &str| line.contains(&detached) && line.contains("does not report it as terminated");
            cluster.running().into_iter().any(|node| cluster.log(node).lines().any(is_waiting))
        })?;
        cluster.group()?.reclaim(&net, &detached)?;
        holder.wait_for(&format!("MARK continued {round}"))?;
        println!("{count} of 3 lost: the holder writes {:.1?} after the replacements' start", started.elapsed());
        cluster.wait_until_converged()?;
        ensure!(cluster.running().into_iter().all(|node| cluster.status(node).is_some_and(|it| it.cluster == id)));
        holder.signal(&format!("converged-{round}"))?;
    }
    let lines: u32 = holder.wait_for("MARK lines ")?.rsplit(' ').next().unwrap_or_default().trim().parse()?;
    holder.signal("release")?;
    for guest in [holder, waiter] {
        let outcome = guest.wait()?;
        ensure!(outcome.status == 0 && outcome.output.contains("finished, 0 failed"), "{}", outcome.output);
    }
    let expected: String = (1..=lines).map(|line| format!("{line}\n")).chain(["waiter\n".into()]).collect();
    assert_eq!(fs::read_to_string(cluster.tree().join("log"))?, expected);
    Ok(())
}

#[test]
fn instances_that_stay_broken_are_reported_one_at_a_time() -> Result<()> {
    let (net, key) = (Net::create()?, tempfile::NamedTempFile::new()?);
    let mut cluster = group_of_three(&net, 2, &key)?;
    wait_for_backup(&cluster)?;
    let broken = [cluster.add_node()?, cluster.add_node()?];
    cluster.wait_until_converged()?;
    cluster
        .wait_until("the launch hooks are complete", |it| (0..5).all(|node| it.log(node).contains("hook completed")))?;
    broken.into_iter().for_each(|node| cluster.kill_node(node));
    let reported = |cluster: &Cluster<'_>| -> Vec<usize> {
        let events = |node: &usize| cluster.group()?.events(&net, &instance(cluster, *node)?);
        (0..5).filter(|node| events(node).is_ok_and(|all| all.iter().any(|event| event.what == "unhealthy"))).collect()
    };
    // A report is due after five minutes, which is longer than one wait.
    let wait_for = |count| (0..9).any(|_| cluster.wait_until("a report", |it| reported(it).len() >= count).is_ok());
    ensure!(wait_for(1));
    let first = reported(&cluster);
    ensure!(first.len() == 1 && broken.contains(&first[0]), "{first:?}");
    cluster.group()?.reclaim(&net, &instance(&cluster, first[0])?)?;
    ensure!(wait_for(2) && reported(&cluster) == broken, "{:?}", reported(&cluster));
    Ok(())
}
