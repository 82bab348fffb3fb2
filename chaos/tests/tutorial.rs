//! Runs the tutorial's commands in one guest that acts as file server, cache and client.

use std::{fs, path::Path, time::Duration};

use anyhow::{Context, Result, ensure};
use forebay_chaos::lab::{kernel_client::KernelClient, net::Net, server::forebay_binary};

/// Makes the directories that the tutorial uses writable, then runs it. The cluster's logs go to the console too.
const MACHINE: &str =
    "for place in /srv /var/tmp /var/cache /var/lib /usr/local/bin; do mount -t tmpfs none $place; done
ln -s /run/lab/forebay /usr/local/bin/forebay
(tail -qF /var/tmp/node1.log /var/tmp/node2.log /var/tmp/node3.log 2>/dev/null &)
PATH=/usr/local/bin:$PATH exec bash /run/lab/tutorial
";

/// Prints the number of hedged reads across all nodes. It runs before the tutorial's clean-up.
const PRINT_HEDGED: &str = "for n in 1 2 3; do curl -s 127.0.0.1$n:9049/metrics; done |
awk '/^forebay_peer_hedged_total/ { sum += $2 } END { print \"PASSED OVER\", sum + 0 }'
";

/// Extracts the commands of every section but the first, which builds Forebay. The script announces each section and
/// stops at the first failure.
fn commands(tutorial: &str) -> String {
    let mut script = String::from("set -e -m\n");
    let (mut part, mut is_code) = ("", false);
    for line in tutorial.lines() {
        match line {
            "```sh" => is_code = true,
            "```" => is_code = false,
            _ if is_code && !part.starts_with("1.") => script += &format!("{line}\n"),
            _ => {
                if let Some(title) = line.strip_prefix("## ") {
                    part = title;
                    if part.starts_with("6.") {
                        script += PRINT_HEDGED;
                    }
                    script += &format!("echo \"PART {title} @$(cut -d' ' -f1 /proc/uptime)\"\n");
                }
            }
        }
    }
    script + "echo DONE\n"
}

#[test]
fn tutorial_commands_succeed() -> Result<()> {
    let text = fs::read_to_string(Path::new(env!("CARGO_MANIFEST_DIR")).join("../docs/tutorial.md"))?;
    // Reduce the sizes, because a guest has a slow CPU and only tmpfs for disks.
    let mut script = commands(&text);
    for (from, to) in [("500M", "50M"), ("--cache-size 4GiB", "--cache-size 256MiB")] {
        ensure!(script.contains(from), "the tutorial has no {from} any more");
        script = script.replace(from, to);
    }
    let net = Net::create()?;
    let guest = KernelClient::new(MACHINE).file("tutorial", &script).program("forebay", &forebay_binary()?);
    let outcome = guest.memory_mb(2048).limit(Duration::from_secs(400)).run(&net)?;
    println!("{}", outcome.output);
    ensure!(outcome.status == 0 && outcome.output.contains("\nDONE"), "the guest exited with {}", outcome.status);
    let last = |prefix: &str| -> Result<f64> {
        let value = outcome.output.lines().rev().find_map(|line| line.strip_prefix(prefix));
        Ok(value.with_context(|| format!("the output lacks {prefix}"))?.trim().parse()?)
    };
    // A guest is slow enough to cause hedged reads, and each fetches one extra chunk.
    let (read, chunks) = (last("forebay_nfs_read_bytes_total ")?, last("PASSED OVER ")?);
    ensure!(read <= 1.02 * f64::from(50 << 20) + chunks * f64::from(1 << 20), "{read} bytes, {chunks} chunks");
    Ok(())
}
