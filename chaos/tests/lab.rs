//! Tests of the harness itself: guest output is captured, and a guest that times out leaves no process behind.

use anyhow::{Result, ensure};
use forebay_chaos::lab::kernel_client::KernelClient;
use forebay_chaos::lab::net::Net;
use std::fs;
use std::time::Duration;

#[test]
fn guest_runs_a_script_and_receives_variables_and_signals() -> Result<()> {
    let net = Net::create()?;
    let value = "it's $HOME \"and\" `more`";
    let script = "echo \"value: $VALUE\"\nsame guess 1 2\nawait go\nrefused gone 'No such' cat /nothing\nfinish\n";
    let mut guest = KernelClient::new(script).variable("VALUE", value).boot(&net)?;
    guest.wait_for("FAIL guess")?;
    guest.signal("go")?;
    let outcome = guest.wait()?;
    ensure!(outcome.status == 1, "{outcome:?}");
    let expected = format!("value: {value}\nFAIL guess: expected '1', found '2'\nok gone\nfinished, 1 failed\n");
    // A passing check ends with a timestamp, which is stripped here.
    let stripped: String =
        outcome.output.lines().map(|line| format!("{}\n", line.split(" @").next().unwrap_or(line))).collect();
    ensure!(stripped == expected, "{outcome:?}");
    Ok(())
}

/// The User-Mode Linux workaround for CPUs with AMX is harmless on other CPUs.
#[test]
fn guest_boots_with_the_xstate_workaround() -> Result<()> {
    let net = Net::create()?;
    let outcome = KernelClient::new("finish\n").xstate_workaround().run(&net)?;
    ensure!(outcome.status == 0, "{outcome:?}");
    Ok(())
}

#[test]
fn timed_out_guest_is_killed_with_all_its_processes() -> Result<()> {
    let net = Net::create()?;
    let mut guest = KernelClient::new("echo MARK here\nsleep 1000\n").limit(Duration::from_secs(6)).boot(&net)?;
    // Booting alone can exceed the limit on a busy machine.
    ensure!(guest.wait_for_timeout("MARK here", Duration::from_secs(120)).is_some(), "{}", guest.console());
    let error = guest.wait().expect_err("the script sleeps longer than the guest may");
    ensure!(error.to_string().contains("still running"), "{error:#}");
    let remaining = processes_in(net.name())?;
    ensure!(remaining.is_empty(), "processes {remaining:?} are left in the namespace");
    Ok(())
}

/// The processes that `ip netns` finds in a namespace. A killed one may take a moment to go.
fn processes_in(name: &str) -> Result<String> {
    let mut remaining = String::new();
    for _ in 0..600 {
        remaining = forebay_chaos::lab::run(std::process::Command::new("ip").args(["netns", "pids", name]))?;
        let running =
            |pid: &&str| fs::read_to_string(format!("/proc/{pid}/stat")).is_ok_and(|stat| !stat.contains(") Z "));
        remaining = remaining.split_whitespace().filter(running).collect::<Vec<_>>().join(" ");
        if remaining.is_empty() {
            break;
        }
        std::thread::sleep(Duration::from_millis(50));
    }
    Ok(remaining)
}
