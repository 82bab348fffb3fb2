//! Tests of the harness itself: guest output is captured, and a guest that times out leaves no process behind.

use anyhow::{Context, Result, ensure};
use forebay_chaos::lab::cluster::{Cluster, Options, light_address};
use forebay_chaos::lab::kernel::Kernel;
use forebay_chaos::lab::kernel_client::KernelClient;
use forebay_chaos::lab::net::Net;
use socket2::{Domain, Socket, Type};
use std::fs;
use std::net::SocketAddr;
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

#[test]
fn balancer_accepts_the_ports_of_connections_that_it_has_reset() -> Result<()> {
    let net = Net::create()?;
    let mut cluster = Cluster::start(&net, Options::default())?;
    let (frontend, namespace) = (cluster.frontend(0), cluster.client_namespace().to_owned());
    let connect = |port| -> Result<Socket> {
        forebay_chaos::lab::namespace::enter(&namespace)?;
        let socket = Socket::new(Domain::IPV4, Type::STREAM, None)?;
        socket.set_linger(Some(Duration::ZERO))?;
        socket.bind(&SocketAddr::from((light_address(0), port)).into())?;
        socket.connect(&frontend.into()).with_context(|| format!("connecting from port {port}"))?;
        Ok(socket)
    };
    let connect_all = || -> Result<Vec<_>> {
        std::thread::scope(|scope| scope.spawn(|| (700..760).map(connect).collect()).join().unwrap())
    };
    let sockets = connect_all()?;
    let mut doomed = cluster.balancer().unwrap().clients_of(&[cluster.address(0)]).len();
    ensure!(doomed > 0);
    cluster.terminate(0)?;
    forebay_fixtures::wait_until("the connections are reset", || {
        doomed -= sockets.iter().filter(|socket| socket.take_error().unwrap().is_some()).count();
        doomed == 0
    });
    drop(sockets);
    connect_all().map(drop)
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

#[test]
fn guest_timers_survive_lost_signals() -> Result<()> {
    const ROUNDS: usize = 20;
    let net = Net::create()?;
    let script = format!("for round in $(seq {ROUNDS}); do sleep 0.01; echo MARK $round.; await $round; done\n");
    let mut guest = KernelClient::new(&script).kernel(Kernel::UserMode).boot(&net)?;
    for round in 1..=ROUNDS {
        guest.wait_for(&format!("MARK {round}."))?;
        discard_next_alarm(kernel_process(&net)?)?;
        guest.signal(&round.to_string())?;
    }
    guest.wait().map(drop)
}

/// When a test is killed, only the guest's kernel gets a signal.
#[test]
fn guest_programs_do_not_outlive_their_kernel() -> Result<()> {
    let net = Net::create()?;
    let script = "echo MARK here\nwhile :; do :; done\n";
    let mut guest = KernelClient::new(script).kernel(Kernel::UserMode).boot(&net)?;
    guest.wait_for("MARK here")?;
    let kernel = kernel_process(&net)?;
    let programs = processes_with(&net, &format!("TracerPid:\t{kernel}"))?;
    ensure!(programs.len() >= 2, "init and the script are not among {programs:?}");
    let statuses: Vec<_>;
    // SAFETY: these calls take numbers and a local variable. The kernel is an unreaped child of this process.
    unsafe {
        libc::prctl(libc::PR_SET_CHILD_SUBREAPER, 1);
        libc::kill(kernel, libc::SIGKILL);
        libc::waitid(libc::P_PID, kernel as libc::id_t, &mut std::mem::zeroed(), libc::WEXITED | libc::WNOWAIT);
        // This ends any survivor, with another status.
        libc::kill(-kernel, libc::SIGPWR);
        statuses = programs.into_iter().map(wait_status).collect();
        libc::kill(-kernel, libc::SIGKILL);
    }
    ensure!(statuses.iter().all(|status| matches!(status, Ok(libc::SIGKILL))), "{statuses:?}");
    Ok(())
}

/// Traces a process until it receives SIGALRM, and does not deliver that signal.
fn discard_next_alarm(process: libc::pid_t) -> Result<()> {
    let request = |request, signal: libc::c_int| {
        // SAFETY: the requests below access no memory.
        let result = unsafe { libc::ptrace(request, process, 0_usize, signal as usize) };
        ensure!(result == 0, "ptrace: {}", std::io::Error::last_os_error());
        Ok(())
    };
    request(libc::PTRACE_SEIZE, 0)?;
    loop {
        match libc::WSTOPSIG(wait_status(process)?) {
            libc::SIGALRM => return request(libc::PTRACE_DETACH, 0),
            other => request(libc::PTRACE_CONT, other)?,
        }
    }
}

fn wait_status(process: libc::pid_t) -> Result<libc::c_int> {
    let mut status = 0;
    // SAFETY: the call writes only to `status`.
    let result = unsafe { libc::waitpid(process, &mut status, libc::__WALL) };
    ensure!(result == process, "waitpid: {}", std::io::Error::last_os_error());
    Ok(status)
}

/// The User-Mode Linux kernel of a network's only guest.
fn kernel_process(net: &Net) -> Result<libc::pid_t> {
    processes_with(net, &format!("PPid:\t{}", std::process::id()))?.pop().context("the guest has no process")
}

/// The processes of a network that have `line` in their status.
fn processes_with(net: &Net, line: &str) -> Result<Vec<libc::pid_t>> {
    let has_line = |pid: &&str| {
        fs::read_to_string(format!("/proc/{pid}/status")).is_ok_and(|status| status.lines().any(|each| each == line))
    };
    list_processes(net.name())?.split_whitespace().filter(has_line).map(|pid| Ok(pid.parse()?)).collect()
}

fn list_processes(namespace: &str) -> Result<String> {
    forebay_chaos::lab::run(std::process::Command::new("ip").args(["netns", "pids", namespace]))
}

/// The processes that `ip netns` finds in a namespace. A killed one may take a moment to go.
fn processes_in(name: &str) -> Result<String> {
    let mut remaining = String::new();
    for _ in 0..600 {
        remaining = list_processes(name)?;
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
