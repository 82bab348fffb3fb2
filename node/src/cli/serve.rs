//! `forebay serve`.

use std::{
    net::{IpAddr, SocketAddr},
    os::unix::process::CommandExt,
    path::PathBuf,
};

use forebay_cluster::enter::EnterError;
use forebay_telemetry::trace::log::LogFormat;
use tokio::signal::unix::{Signal, SignalKind, signal};

use crate::{
    config::{
        BackupFlags, ClusterFlags, Config, DEFAULT_ADMIN, DEFAULT_CONTROL, DEFAULT_DATA_DIR, DEFAULT_LISTEN,
        DEFAULT_PEER, ExportConfig, FileConfig, Overrides, SourceConfig, TlsFlags, TraceFlags,
    },
    fleet::Fleet,
    run, source,
};

const EXAMPLES: &str = "\
Examples:
  forebay serve --export /tools=nfs://filer/vol/tools --ram-cache 16GiB --cache /var/cache/forebay
  forebay serve --export /assets=nfs3://filer/assets,policy=read-mostly --export /home=nfs://filer/home,policy=strict
  forebay serve --export /data=file:///srv/data,ro,10.0.0.0/8
  forebay serve --config /etc/forebay.toml --lease-seconds 30

  Three nodes that begin a cluster, the same on each:
  forebay serve --cluster farm --join n1:2051,n2:2051,n3:2051 --bootstrap-expect 3 --token-file /etc/forebay.token --export /tools=nfs://filer/vol/tools
  One more, later:
  forebay serve --cluster farm --join n1:2051 --token-file /etc/forebay.token
  Each instance of an Auto Scaling group:
  forebay serve --cluster farm --join asg --bootstrap-expect 3 --imds http://169.254.169.254 --token-file /run/forebay/token --admin 0.0.0.0:9049

Sources: nfs://host[:port]/path (NFSv4.2, else 4.1) and nfs3://host[:port]/path are cached; file:///path is a directory of this machine.

Options of every export: rw (default), ro, sync (default), async (names and attributes may be lost by a power cut), root_squash (default), no_root_squash, all_squash, anonuid=N, anongid=N, backup=on|off|visible (whether copies of the plane may be written there; visible: not, and those of nodes whose source this is are not hidden), and any number of client networks as 10.0.0.0/8 (default: every client). A comma in a path is written %2C.

Options of cached exports: policy=read-mostly|close-to-open|strict (scratch is the same as read-mostly), acregmin= acregmax= acdirmin= acdirmax= actimeo=TIME, lookupcache=all|positive|none, serve_stale=TIME, on_partition=serve|refuse, atime=on|off, readahead=SIZE, prefetch=on|off, quota=SIZE, ttl=TIME, metadata=SIZE, connections=1..16, slots=1..128, mountport=N, timeout=TIME, budget=none|bursting:SIZE|elastic|provisioned:SIZE, budget_balance=SIZE. Sizes as 512MiB, times as 500ms, 30, 5m, 2h.

On a client:
  mount -t nfs -o vers=4.2,hard SERVER:/data /mnt";

/// Arguments.
#[derive(Debug, clap::Args)]
#[command(after_help = EXAMPLES)]
pub struct Arguments {
    /// Serve NFS on this address.
    #[arg(long, value_name = "ADDR:PORT", help = format!("Serve NFS on this address [default: {DEFAULT_LISTEN}]"))]
    listen: Option<SocketAddr>,
    /// Serve a source under a name; repeatable.
    #[arg(long, value_name = "/NAME=URL[,OPTION…]")]
    export: Vec<String>,
    /// Keep what must outlive a restart here.
    #[arg(long, value_name = "DIR", help = format!("Keep what must outlive a restart here [default: {DEFAULT_DATA_DIR}]"))]
    data_dir: Option<PathBuf>,
    /// Serve the live page, /healthz, /metrics and /status on this address.
    #[arg(long, value_name = "ADDR:PORT", help = format!("Serve the live page, /healthz, /metrics and /status here [default: {DEFAULT_ADMIN}]"))]
    admin: Option<SocketAddr>,
    /// Act there only for those who know this token; looking needs none [default: FOREBAY_ADMIN_TOKEN in the environment, else whoever reaches it may].
    #[arg(long, value_name = "FILE")]
    admin_token_file: Option<PathBuf>,
    /// Read settings and exports from this file; flags win over it.
    #[arg(long, value_name = "FILE.toml")]
    config: Option<PathBuf>,
    /// How long a silent client keeps what it holds [default: 60].
    #[arg(long, value_name = "N")]
    lease_seconds: Option<u32>,
    /// How long clients may reclaim after a restart [default: the lease].
    #[arg(long, value_name = "N")]
    grace_seconds: Option<u32>,
    /// off: serve NFSv4.1 and 4.2 alone, not NFSv3 as well [default: on].
    #[arg(long, value_name = "on|off")]
    nfs3: Option<String>,
    /// The most that clients may be given of files to work on without asking: off, read or on; how much of each export its own option says [default: on].
    #[arg(long, value_name = "off|read|on")]
    delegations: Option<String>,
    /// Encrypt clients' connections: off, offered or required [default: offered where there is a certificate].
    #[arg(long, value_name = "off|offered|required")]
    tls: Option<String>,
    /// This node's certificate in PEM, and those between it and its authority. It is read again when it changes.
    #[arg(long, value_name = "FILE")]
    tls_certificate: Option<PathBuf>,
    /// The key of that certificate, in PEM.
    #[arg(long, value_name = "FILE")]
    tls_key: Option<PathBuf>,
    /// Authorities, in PEM, that clients' own certificates must be of; exports can ask for one (certificate=NAME).
    #[arg(long, value_name = "FILE")]
    tls_clients: Option<PathBuf>,
    /// Authorities, in PEM, that certificates of file servers must be of, where an export says source_tls=on [default: the system's].
    #[arg(long, value_name = "FILE")]
    tls_sources: Option<PathBuf>,
    /// Let clients prove who their users are by Kerberos (sec=krb5, krb5i, krb5p), with the keys of nfs/NAME in this keytab.
    #[arg(long, value_name = "FILE")]
    keytab: Option<PathBuf>,
    /// Memory for cached data, as 8GiB [default: a quarter of the machine's].
    #[arg(long, value_name = "SIZE")]
    ram_cache: Option<String>,
    /// Keep cached data in this directory or on this block device, across restarts [default: in memory alone].
    #[arg(long, value_name = "DIR|DEVICE")]
    cache: Option<PathBuf>,
    /// How much of it may be used [default: nine tenths of what is free].
    #[arg(long, value_name = "SIZE")]
    cache_size: Option<String>,
    /// Be a node of this cluster.
    #[arg(long, value_name = "NAME", help_heading = "Cluster")]
    cluster: Option<String>,
    /// Other nodes' control addresses, or a name that stands for all of them; asg[:PORT]: every instance of this machine's Auto Scaling group.
    #[arg(long, value_name = "HOST:PORT,…|asg", value_delimiter = ',', help_heading = "Cluster")]
    join: Vec<String>,
    /// Begin the cluster once so many nodes have started and agree.
    #[arg(long, value_name = "N", help_heading = "Cluster")]
    bootstrap_expect: Option<u32>,
    /// The cluster's token, which lets nodes in [default: FOREBAY_JOIN_TOKEN in the environment].
    #[arg(long, value_name = "FILE", help_heading = "Cluster")]
    token_file: Option<PathBuf>,
    /// Listen for other nodes here.
    #[arg(long, value_name = "ADDR:PORT", help_heading = "Cluster", help = format!("Listen for other nodes here [default: {DEFAULT_CONTROL}]"))]
    control: Option<SocketAddr>,
    /// Listen for other nodes' fetches here.
    #[arg(long, value_name = "ADDR:PORT", help_heading = "Cluster", help = format!("Listen for other nodes' fetches here [default: {DEFAULT_PEER}]"))]
    peer: Option<SocketAddr>,
    /// Others reach this node under this address [default: the one listened on, or that which leads to the seeds].
    #[arg(long, value_name = "ADDR", help_heading = "Cluster")]
    advertise: Option<IpAddr>,
    /// Clients reach this node itself under this address, and read large files straight from the nodes that have them; `advertised`: the address that other nodes use [default: they read through the node they mounted].
    #[arg(long, value_name = "ADDR[:PORT]|advertised", help_heading = "Cluster")]
    client_address: Option<String>,
    /// The availability zone: voters are spread over zones [default with --imds: the machine's].
    #[arg(long, value_name = "NAME", help_heading = "Cluster")]
    zone: Option<String>,
    /// Whether this node may vote; say no on machines that are taken away at short notice [default: true; with --imds: unless this is a Spot instance].
    #[arg(long, value_name = "BOOL", help_heading = "Cluster")]
    vote: Option<bool>,
    /// How many nodes vote at most: 1, 3, 5 or 7 [default: 3].
    #[arg(long, value_name = "N", help_heading = "Cluster")]
    voters: Option<u32>,
    /// Whether chunks are encrypted between nodes, which costs as much again as sending them; nodes prove who they are either way [default: true].
    #[arg(long, value_name = "BOOL", help_heading = "Cluster")]
    encrypt_chunks: Option<bool>,
    /// Clients whose node is gone go on at another with what they had open and locked (adopt), or are told to reclaim it (reclaim) [default: adopt].
    #[arg(long, value_name = "adopt|reclaim", help_heading = "Cluster")]
    failover: Option<String>,
    /// How long this node may take to hand over its clients when it is told to end: 10 to 3600 [default: 100].
    #[arg(long, value_name = "N", help_heading = "Cluster")]
    drain_seconds: Option<u32>,
    /// Go by what the instance metadata service there says, as http://169.254.169.254: drain when this machine is taken away or its Auto Scaling group lets it go, and complete the group's lifecycle hooks [default: nobody is asked].
    #[arg(long, value_name = "http://ADDRESS", env = "AWS_EC2_METADATA_SERVICE_ENDPOINT", help_heading = "Cluster")]
    imds: Option<String>,
    /// Publish connections, throughput, hit ratio, budgets and quorum in this CloudWatch namespace, once a minute [default: nothing is published].
    #[arg(long, value_name = "NAMESPACE", help_heading = "Cluster")]
    cloudwatch: Option<String>,
    /// What seals copies of the plane; without it none are written [default: FOREBAY_RECOVERY_KEY in the environment].
    #[arg(long, value_name = "FILE", help_heading = "Copies")]
    recovery_key_file: Option<PathBuf>,
    /// Whether copies are written to writable sources, hidden from clients [default: on].
    #[arg(long, value_name = "on|off", help_heading = "Copies")]
    backup: Option<String>,
    /// Write copies to this directory as well.
    #[arg(long, value_name = "DIR", help_heading = "Copies")]
    backup_to: Option<PathBuf>,
    /// After changes, at most so often [default: 10].
    #[arg(long, value_name = "N", help_heading = "Copies")]
    backup_seconds: Option<u32>,
    /// Lines of the log: for people, or an object each.
    #[arg(long, value_enum, env = "FOREBAY_LOG_FORMAT", default_value_t, help_heading = "Watching")]
    log_format: LogFormat,
    /// Send traces of calls to this OpenTelemetry collector, by gRPC, as http://127.0.0.1:4317 [default: no call is traced].
    #[arg(long, value_name = "URL", help_heading = "Watching")]
    otlp: Option<String>,
    /// Of which share of all calls, 0 to 1 [default: 0.001].
    #[arg(long, value_name = "RATIO", help_heading = "Watching")]
    trace_ratio: Option<f64>,
}

/// Serves until SIGTERM or SIGINT.
pub fn run(arguments: Arguments) -> anyhow::Result<()> {
    super::log("info", arguments.log_format);
    let file = arguments.config.as_deref().map(FileConfig::read).transpose()?.unwrap_or_default();
    let flags = Overrides {
        listen: arguments.listen,
        admin: arguments.admin,
        admin_token_file: arguments.admin_token_file,
        data_dir: arguments.data_dir,
        lease_seconds: arguments.lease_seconds,
        grace_seconds: arguments.grace_seconds,
        nfs3: arguments.nfs3,
        delegations: arguments.delegations,
        ram_cache: arguments.ram_cache,
        cache: arguments.cache,
        cache_size: arguments.cache_size,
        exports: arguments.export,
        cluster: ClusterFlags {
            cluster: arguments.cluster,
            join: arguments.join,
            bootstrap_expect: arguments.bootstrap_expect,
            token_file: arguments.token_file,
            control: arguments.control,
            peer: arguments.peer,
            advertise: arguments.advertise,
            client_address: arguments.client_address,
            zone: arguments.zone,
            vote: arguments.vote,
            voters: arguments.voters,
            encrypt_chunks: arguments.encrypt_chunks,
            failover: arguments.failover,
            drain_seconds: arguments.drain_seconds,
            imds: arguments.imds,
            cloudwatch: arguments.cloudwatch,
        },
        backup: BackupFlags {
            recovery_key_file: arguments.recovery_key_file,
            backup: arguments.backup,
            backup_to: arguments.backup_to,
            backup_seconds: arguments.backup_seconds,
        },
        trace: TraceFlags { otlp: arguments.otlp, trace_ratio: arguments.trace_ratio },
        tls: TlsFlags {
            tls: arguments.tls,
            tls_certificate: arguments.tls_certificate,
            tls_key: arguments.tls_key,
            tls_clients: arguments.tls_clients,
            tls_sources: arguments.tls_sources,
        },
        keytab: arguments.keytab,
    };
    let mut config = Config::resolve(file, flags)?;
    raise_descriptors();
    // Drop the capability before any thread starts, so that quotas and reserved blocks apply to clients' writes.
    if let Err(error) = source::local::drop_resource_capability() {
        tracing::warn!(%error, "CAP_SYS_RESOURCE stays: disk quotas may not bind clients");
    }
    let metrics = metrics_exporter_prometheus::PrometheusBuilder::new().install_recorder()?;
    let is_local = |export: &ExportConfig| matches!(export.source, SourceConfig::Local(_));
    let runtime = super::runtime(config.exports.iter().any(is_local))?;
    let ended = runtime.block_on(async {
        let mut terminate = signal(SignalKind::terminate())?;
        let mut interrupt = signal(SignalKind::interrupt())?;
        // Joining a cluster has no timeout, so signals must be able to interrupt it.
        let fleet = tokio::select! {
            fleet = Fleet::begin(config.cluster.as_mut()) => fleet?,
            _ = terminate.recv() => return Ok(()),
            _ = interrupt.recv() => return Ok(()),
        };
        let started = tokio::select! {
            started = run::start(config, metrics, fleet.clone()) => Some(started?),
            _ = terminate.recv() => return Ok(()),
            _ = interrupt.recv() => return Ok(()),
            _ = told_to_end(fleet.as_ref()) => None,
        };
        let Some(mut node) = started else {
            tracing::info!("this machine ends before its node was one of the cluster");
            return part(fleet, &mut terminate, &mut interrupt).await;
        };
        let (health, cluster) = (node.health.clone(), node.cluster.clone());
        let forgotten = async {
            match &cluster {
                Some(cluster) => cluster.forgotten().await,
                None => std::future::pending().await,
            }
        };
        tokio::select! {
            _ = terminate.recv() => tracing::info!("SIGTERM"),
            _ = interrupt.recv() => tracing::info!("SIGINT"),
            () = health.asked_to_drain() => tracing::info!("told to drain"),
            left = told_to_end(fleet.as_ref()) => if let Some(left) = left { node.has_only(left) },
            forgotten = forgotten => {
                node.close_plane().await;
                return Err(forgotten.into());
            }
            why = node.failed() => {
                node.close_plane().await;
                anyhow::bail!("{why}");
            }
        }
        node.drain().await;
        part(fleet, &mut terminate, &mut interrupt).await
    });
    // A call on a dead disk cannot be cancelled; its thread must not hold up the exit.
    runtime.shutdown_timeout(std::time::Duration::from_millis(500));
    ended.map_err(|error| match error.downcast_ref() {
        Some(EnterError::Forgotten(_)) => start_again(&error),
        _ => error,
    })
}

/// Re-executes the program with the same arguments, as a supervisor would. Returns only on failure.
fn start_again(why: &anyhow::Error) -> anyhow::Error {
    tracing::warn!("{why}: starting again");
    let mut program = std::process::Command::new("/proc/self/exe");
    program.args(std::env::args_os().skip(1)).exec().into()
}

async fn told_to_end(fleet: Option<&Fleet>) -> Option<std::time::Duration> {
    match fleet {
        Some(fleet) => fleet.told_to_end().await,
        None => std::future::pending().await,
    }
}

/// Notifies the Auto Scaling group that the node has finished, if the group waits for that. A signal ends the wait.
async fn part(fleet: Option<Fleet>, terminate: &mut Signal, interrupt: &mut Signal) -> anyhow::Result<()> {
    let Some(fleet) = fleet else { return Ok(()) };
    tokio::select! {
        () = fleet.gone() => {}
        _ = terminate.recv() => {}
        _ = interrupt.recv() => {}
    }
    Ok(())
}

/// Every open file and connection is a descriptor; the default of 1,024 is for interactive programs.
fn raise_descriptors() {
    use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
    let limit = getrlimit(Resource::Nofile);
    let raised = Rlimit { current: limit.maximum, maximum: limit.maximum };
    if let Err(error) = setrlimit(Resource::Nofile, raised) {
        tracing::warn!(%error, "the limit of open files stays as it is");
    }
}
