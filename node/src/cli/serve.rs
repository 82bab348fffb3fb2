//! `forebay serve`.

use std::{
    net::{IpAddr, SocketAddr},
    os::unix::process::CommandExt,
    path::PathBuf,
};

use forebay_cluster::join::JoinError;
use forebay_recovery::Restart;
use forebay_telemetry::{panics, trace::log::LogFormat};
use metrics_exporter_prometheus::{PrometheusBuilder, PrometheusHandle};
use tokio::signal::unix::{Signal, SignalKind, signal};

use crate::{
    config::{
        BackupFlags, ClusterFlags, Config, ConfigError, DEFAULT_ADMIN, DEFAULT_CONTROL, DEFAULT_DATA_DIR,
        DEFAULT_LISTEN, DEFAULT_PEER, ExportConfig, FileConfig, Interop, InteropFlags, Overrides, SourceConfig,
        TlsFlags, TraceFlags, check,
    },
    fleet::Fleet,
    run, source,
};

/// How long a node may take to exit after a permanent task has panicked.
const CLOSE_TIMEOUT: std::time::Duration = std::time::Duration::from_secs(2);

const EXAMPLES: &str = "\
Examples:
  forebay serve --export /tools=nfs://filer/vol/tools --ram-cache 16GiB --cache /var/cache/forebay
  forebay serve --export /assets=nfs3://filer/assets,policy=read-mostly,ro --export /home=nfs://filer/home,policy=strict
  forebay serve --export /data=file:///srv/data,ro,10.0.0.0/8
  forebay serve --export '/=nfs://filer/,discover=on,exclude=/vol/{tmp,scratch}'
  forebay serve --config /etc/forebay.toml --lease-seconds 30

  Bootstrap a cluster of three nodes (the same command on each):
  forebay serve --cluster farm --join n1:2051,n2:2051,n3:2051 --bootstrap-expect 3 \\
    --token-file /etc/forebay.token --export /tools=nfs://filer/vol/tools
  Add a node later:
  forebay serve --cluster farm --join n1:2051 --token-file /etc/forebay.token
  On each instance of an Auto Scaling group:
  forebay serve --cluster farm --join asg --bootstrap-expect 3 --imds http://169.254.169.254 \\
    --token-file /run/forebay/token --admin 0.0.0.0:9049 --admin-token-file /run/forebay/admin

Sources:
  nfs://host[:port]/path    NFSv4.2 or NFSv4.1, cached
  nfs3://host[:port]/path   NFSv3, cached
  file:///path              a local directory, not cached
  Write a comma in a path as %2C.

Options of all exports (the first choice is the default):
  rw|ro                     allow or refuse writes
  10.0.0.0/8                a client network; repeatable [default: all clients]
  root_squash|no_root_squash|all_squash, anonuid=N, anongid=N
                            which users are mapped to the anonymous user, and its IDs
  groups=client|server      use the groups that the client sends, or look them up on the node
  sec=sys|krb5|krb5i|krb5p  accepted security flavours; separate several with colons
  tls=offered|required      whether clients must use TLS
  certificate=NAME          require a client certificate with this name; repeatable
  nfs3=on|off               serve the export to NFSv3 clients
  pnfs=auto|off             grant pNFS layouts if nodes have a --client-address
  delegations=off|read|on   delegations to grant [default with policy=read-mostly: read]
  sync|async                local directories: with async, a power failure can undo changes of names and attributes
  filehandles=auto|table    store only long source filehandles in the filehandle table, or all
  backup=on|off|visible     write backups to .forebay/ at the source; visible: write none, and do not hide it

Options of cached exports (sizes such as 512MiB; times such as 500ms, 30, 5m, 2h):
  Revalidation  policy=close-to-open|read-mostly|strict (scratch is an alias of read-mostly), actimeo=TIME,
                acregmin=TIME, acregmax=TIME, acdirmin=TIME, acdirmax=TIME, lookupcache=all|positive|none,
                serve_stale=TIME, on_partition=refuse|serve, source_writers=any|none
  Cache         readahead=SIZE, prefetch=on|off, fetch_written=on|off, quota=SIZE, ttl=TIME, metadata=SIZE,
                atime=on|off
  Source        connections=1..16, slots=1..128, timeout=TIME, mountport=N, source_tls=off|on,
                source_quotas=auto|none, fail_after=never|TIME
  Discovery     discover=off|on, include=GLOB, exclude=GLOB, rescan=TIME, follow_clients=off|on
  Budget        budget=none|bursting:SIZE|elastic|provisioned:SIZE, budget_balance=SIZE, budget_scope=node|cluster

On a client:
  mount -t nfs -o vers=4.2,hard SERVER:/data /mnt";

/// Arguments.
#[derive(Clone, Debug, clap::Args)]
#[command(after_help = EXAMPLES)]
pub struct Arguments {
    /// Serve NFS on this address.
    #[arg(long, value_name = "ADDR:PORT", help = format!("Serve NFS on this address [default: {DEFAULT_LISTEN}]"))]
    #[arg(value_parser = crate::config::spelling::listen_address)]
    listen: Option<SocketAddr>,
    /// Serve a source under a name; repeatable.
    #[arg(long, value_name = "/NAME=URL[,OPTION…]")]
    export: Vec<String>,
    /// Directory for persistent state.
    #[arg(long, value_name = "DIR", help = format!("Directory for persistent state [default: {DEFAULT_DATA_DIR}]"))]
    data_dir: Option<PathBuf>,
    /// Address for the admin API, metrics and the live page.
    #[arg(long, value_name = "ADDR:PORT")]
    #[arg(help = format!("Address for the admin API, metrics and the live page [default: {DEFAULT_ADMIN}]"))]
    #[arg(value_parser = crate::config::spelling::admin_address)]
    admin: Option<SocketAddr>,
    /// File with the token that admin actions require; see also --admin-reads [default: FOREBAY_ADMIN_TOKEN in
    /// the environment, else no token is required].
    #[arg(long, value_name = "FILE")]
    admin_token_file: Option<PathBuf>,
    /// Read settings and exports from this file; flags override it.
    #[arg(long, value_name = "FILE.toml")]
    config: Option<PathBuf>,
    /// Lease time of NFSv4 clients, and of NFSv3 clients that hold locks [default: 60].
    #[arg(long, value_name = "N")]
    lease_seconds: Option<u32>,
    /// Grace period for reclaims after a restart [default: the lease time].
    #[arg(long, value_name = "N")]
    grace_seconds: Option<u32>,
    /// Serve NFSv3 in addition to NFSv4.1 and NFSv4.2 [default: on].
    #[arg(long, value_name = "on|off")]
    nfs3: Option<String>,
    /// Upper bound for every export's delegations= option [default: on].
    #[arg(long, value_name = "off|read|on")]
    delegations: Option<String>,
    /// Whether clients may or must use TLS [default: offered with a certificate, else off].
    #[arg(long, value_name = "off|offered|required")]
    tls: Option<String>,
    /// This node's certificate chain, in PEM; reloaded when it changes.
    #[arg(long, value_name = "FILE")]
    tls_certificate: Option<PathBuf>,
    /// The certificate's private key, in PEM.
    #[arg(long, value_name = "FILE")]
    tls_key: Option<PathBuf>,
    /// CAs for client certificates, in PEM; exports can require one with certificate=NAME.
    #[arg(long, value_name = "FILE")]
    tls_clients: Option<PathBuf>,
    /// CAs for sources with source_tls=on, in PEM [default: the system's CAs].
    #[arg(long, value_name = "FILE")]
    tls_sources: Option<PathBuf>,
    /// Keytab with the key of nfs/NAME; enables Kerberos (sec=krb5, krb5i, krb5p).
    #[arg(long, value_name = "FILE")]
    keytab: Option<PathBuf>,
    /// Memory for cached data and metadata, such as 8GiB [default: a quarter of the machine's or cgroup's memory].
    #[arg(long, value_name = "SIZE")]
    ram_cache: Option<String>,
    /// Directory or block device for the NVMe store, which survives restarts. May be repeated [default: cache in RAM
    /// only].
    #[arg(long, value_name = "DIR|DEVICE")]
    cache: Vec<PathBuf>,
    /// Size of each NVMe store [default: its existing size, else 90 % of the free space or the whole device].
    #[arg(long, value_name = "SIZE")]
    cache_size: Option<String>,
    #[command(flatten)]
    interop: InteropFlags,
    /// Run as a node of this cluster [default: standalone].
    #[arg(long, value_name = "NAME", help_heading = "Cluster")]
    cluster: Option<String>,
    /// Control addresses of other nodes, or a DNS name for all of them; asg[:PORT] means all instances of this
    /// machine's Auto Scaling group.
    #[arg(long, value_name = "HOST:PORT,…|asg", value_delimiter = ',', help_heading = "Cluster")]
    join: Vec<String>,
    /// Bootstrap a new cluster once this many nodes have started.
    #[arg(long, value_name = "N", help_heading = "Cluster")]
    bootstrap_expect: Option<u32>,
    /// File with the join token [default: FOREBAY_JOIN_TOKEN in the environment].
    #[arg(long, value_name = "FILE", help_heading = "Cluster")]
    token_file: Option<PathBuf>,
    /// Address for control traffic between nodes.
    #[arg(long, value_name = "ADDR:PORT", help_heading = "Cluster")]
    #[arg(help = format!("Address for control traffic between nodes [default: {DEFAULT_CONTROL}]"))]
    control: Option<SocketAddr>,
    /// Address for chunk transfers between nodes.
    #[arg(long, value_name = "ADDR:PORT", help_heading = "Cluster")]
    #[arg(help = format!("Address for chunk transfers between nodes [default: {DEFAULT_PEER}]"))]
    peer: Option<SocketAddr>,
    /// IP address at which other nodes reach this one [default: the listen address, or the local address that routes to
    /// the seeds].
    #[arg(long, value_name = "ADDR", help_heading = "Cluster")]
    advertise: Option<IpAddr>,
    /// Address at which clients reach this node directly, which enables pNFS; `advertised` means the address that other
    /// nodes use [default: no pNFS].
    #[arg(long, value_name = "ADDR[:PORT]|advertised", help_heading = "Cluster")]
    client_address: Option<String>,
    /// Availability zone; voters are spread across zones [default with --imds: the instance's zone].
    #[arg(long, value_name = "NAME", help_heading = "Cluster")]
    zone: Option<String>,
    /// Whether this node should be a Raft voter; use false on machines that can be terminated at short notice [default:
    /// true; with --imds, false on a Spot instance].
    #[arg(long, value_name = "BOOL", help_heading = "Cluster")]
    vote: Option<bool>,
    /// Maximum number of Raft voters: 1, 3, 5 or 7 [default: 3].
    #[arg(long, value_name = "N", help_heading = "Cluster")]
    voters: Option<u32>,
    /// Encrypt file data between nodes, which doubles the CPU cost of a transfer; nodes authenticate each other either
    /// way [default: true].
    #[arg(long, value_name = "BOOL", help_heading = "Cluster")]
    encrypt_chunks: Option<bool>,
    /// Whether another node adopts the opens and locks of a failed node's clients, or the clients must reclaim them
    /// [default: adopt].
    #[arg(long, value_name = "adopt|reclaim", help_heading = "Cluster")]
    failover: Option<String>,
    /// Time limit for a drain, 10 to 10800 [default: 100].
    #[arg(long, value_name = "N", help_heading = "Cluster")]
    drain_seconds: Option<u32>,
    /// EC2 instance metadata service, such as http://169.254.169.254; enables lifecycle hooks and draining on
    /// termination notices [default: AWS is not contacted].
    #[arg(long, value_name = "http://ADDRESS", env = "AWS_EC2_METADATA_SERVICE_ENDPOINT", help_heading = "Cluster")]
    imds: Option<String>,
    /// Publish connections, throughput, hit ratio, budgets and quorum to this CloudWatch namespace every minute
    /// [default: off].
    #[arg(long, value_name = "NAMESPACE", help_heading = "Cluster")]
    cloudwatch: Option<String>,
    /// File with the key that encrypts backups; without a key, no backups are written [default: FOREBAY_RECOVERY_KEY in
    /// the environment].
    #[arg(long, value_name = "FILE", help_heading = "Backup")]
    recovery_key_file: Option<PathBuf>,
    /// Write backups to writable sources, hidden from clients [default: on].
    #[arg(long, value_name = "on|off", help_heading = "Backup")]
    backup: Option<String>,
    /// Also write backups to this directory.
    #[arg(long, value_name = "DIR", help_heading = "Backup")]
    backup_to: Option<PathBuf>,
    /// Minimum interval between backups [default: 10].
    #[arg(long, value_name = "N", help_heading = "Backup")]
    backup_seconds: Option<u32>,
    /// Log format.
    #[arg(long, value_enum, env = "FOREBAY_LOG_FORMAT", default_value_t, help_heading = "Logs and traces")]
    log_format: LogFormat,
    /// Send traces to this OpenTelemetry collector over gRPC, such as http://127.0.0.1:4317 [default: no tracing].
    #[arg(long, value_name = "URL", help_heading = "Logs and traces")]
    otlp: Option<String>,
    /// Fraction of calls to trace, 0 to 1 [default: 0.001].
    #[arg(long, value_name = "RATIO", help_heading = "Logs and traces")]
    trace_ratio: Option<f64>,
}

impl Arguments {
    pub(super) fn config_file(&self) -> Option<&std::path::Path> {
        self.config.as_deref()
    }

    /// Reads the configuration file, and merges the flags over it.
    pub(super) fn resolve(&self) -> Result<(Config, Interop), ConfigError> {
        let file = self.config_file().map(FileConfig::read).transpose()?.unwrap_or_default();
        let interop = self.config_file().map(InteropFlags::read).transpose()?.unwrap_or_default();
        let interop = self.interop.clone().with_cache(self.cache.clone()).resolve(interop)?;
        let config = Config::resolve(file, overrides(self.clone()))?;
        interop.check(config.listen.ip(), config.cluster.is_some())?;
        if interop.admin_reads == crate::config::AdminReads::Token && config.admin_token.is_none() {
            return Err(ConfigError("admin_reads is `token`, but there is none; set --admin-token-file".into()));
        }
        Ok((config, interop))
    }
}

/// Serves until SIGTERM or SIGINT.
pub fn run(arguments: &Arguments) -> anyhow::Result<()> {
    super::log("info", arguments.log_format);
    panics::log_and_count();
    let (config, interop) = arguments.resolve()?;
    let errors = crate::config::machine::errors(&config, &interop);
    anyhow::ensure!(errors.is_empty(), "{}", errors.join("\n"));
    check::warnings(&config, &interop)
        .into_iter()
        .chain(check::cautions(&config))
        .for_each(|warning| tracing::warn!("{warning}"));
    raise_file_limit();
    // Drop the capability before any thread starts, so that quotas and reserved blocks apply to clients' writes.
    if let Err(error) = source::local::drop_resource_capability() {
        tracing::warn!(%error, "cannot drop CAP_SYS_RESOURCE; clients may exceed disk quotas");
    }
    let exporter = PrometheusBuilder::new().build_recorder();
    let metrics = exporter.handle();
    ::metrics::set_global_recorder(forebay_telemetry::recorder::sharded(exporter))
        .map_err(|_| anyhow::anyhow!("a metrics recorder is already installed"))?;
    let is_local = |export: &ExportConfig| matches!(export.source, SourceConfig::Local(_));
    let runtime = super::runtime(config.exports.iter().any(is_local))?;
    let result = runtime.block_on(async {
        tokio::select! {
            result = serve(arguments, config, &interop, metrics) => result,
            // A node that serves closes its metadata store first, unless that hangs.
            task = async {
                let task = panics::lost_task().await;
                tokio::time::sleep(CLOSE_TIMEOUT).await;
                task
            } => Err(anyhow::anyhow!("{task} has panicked")),
        }
    });
    // A call on a dead disk cannot be cancelled; its thread must not hold up the exit.
    runtime.shutdown_timeout(std::time::Duration::from_millis(500));
    result.map_err(|error| match error.downcast_ref() {
        Some(JoinError::Forgotten(_)) => restart(&error),
        _ if error.is::<Restart>() => restart(&error),
        _ => error,
    })
}

/// The flags that override the configuration file.
fn overrides(arguments: Arguments) -> Overrides {
    Overrides {
        listen: arguments.listen,
        admin: arguments.admin,
        admin_token_file: arguments.admin_token_file,
        data_dir: arguments.data_dir,
        lease_seconds: arguments.lease_seconds,
        grace_seconds: arguments.grace_seconds,
        nfs3: arguments.nfs3,
        delegations: arguments.delegations,
        ram_cache: arguments.ram_cache,
        cache: arguments.cache.into_iter().next(),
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
    }
}

/// Starts the node, waits for a reason to stop, and drains it.
async fn serve(
    arguments: &Arguments,
    mut config: Config,
    interop: &Interop,
    metrics: PrometheusHandle,
) -> anyhow::Result<()> {
    let mut terminate = signal(SignalKind::terminate())?;
    let mut interrupt = signal(SignalKind::interrupt())?;
    let (mut hangup, running) = (signal(SignalKind::hangup())?, config.clone());
    // Joining a cluster has no timeout, so signals must be able to interrupt it.
    let fleet = tokio::select! {
        fleet = Fleet::start(config.cluster.as_mut()) => fleet?,
        _ = terminate.recv() => return Ok(()),
        _ = interrupt.recv() => return Ok(()),
    };
    let started = tokio::select! {
        started = run::start_with(config, interop, metrics, fleet.clone()) => Some(started?),
        _ = terminate.recv() => return Ok(()),
        _ = interrupt.recv() => return Ok(()),
        _ = until_terminating(fleet.as_ref()) => None,
    };
    let Some(mut node) = started else {
        tracing::info!("instance is terminating before the node has joined the cluster");
        return finish_lifecycle(fleet, &mut terminate, &mut interrupt).await;
    };
    let (health, member) = (node.health.clone(), node.cluster.clone().zip(node.recovery.clone()));
    let removed = async {
        match &member {
            Some((cluster, recovery)) => tokio::select! {
                removed = cluster.until_removed() => anyhow::Error::from(removed),
                restart = Box::pin(recovery.watch()) => restart.into(),
            },
            None => std::future::pending().await,
        }
    };
    let exports = node.exports.clone();
    let reloading = async {
        while hangup.recv().await.is_some() {
            *health.unapplied.lock() = super::reload::reload(arguments.resolve(), (&running, interop), &exports);
        }
        std::future::pending().await
    };
    let mut is_interrupted = false;
    tokio::select! {
        () = reloading => {}
        _ = terminate.recv() => tracing::info!("received SIGTERM; draining"),
        _ = interrupt.recv() => tracing::info!("received SIGINT; draining"),
        () = health.drain_requested() => {
            tracing::info!("drain requested");
            node.leave_for_good();
        }
        left = until_terminating(fleet.as_ref()) => {
            is_interrupted = left.inspect(|left| node.limit_drain(*left)).is_some();
            node.leave_for_good();
        }
        removed = removed => {
            node.close_metadata().await;
            return Err(removed);
        }
        reason = node.failed() => {
            node.close_metadata().await;
            anyhow::bail!("{reason}");
        }
    }
    // A signal or a Spot notice cuts a long drain short, so that the node still departs and closes its stores.
    let (hurry, mut is_signalled) = (node.hurry(), false);
    let hurrying = async {
        tokio::select! {
            _ = terminate.recv() => is_signalled = true,
            _ = interrupt.recv() => is_signalled = true,
            () = until_out_of_time(fleet.as_ref().filter(|_| !is_interrupted)) => {}
        }
        hurry.cancel();
        std::future::pending().await
    };
    tokio::select! {
        () = node.drain() => {}
        () = hurrying => {}
    }
    finish_lifecycle(fleet.filter(|_| !is_signalled), &mut terminate, &mut interrupt).await
}

async fn until_out_of_time(fleet: Option<&Fleet>) {
    let Some(fleet) = fleet else { return std::future::pending().await };
    tokio::time::sleep(fleet.until_interrupted().await.saturating_sub(crate::drain::SHUTDOWN_RESERVE)).await;
}

/// Re-executes the program with the same arguments, as a supervisor would. Returns only on failure.
fn restart(cause: &anyhow::Error) -> anyhow::Error {
    tracing::warn!("{cause}; restarting");
    let mut program = std::process::Command::new("/proc/self/exe");
    program.args(std::env::args_os().skip(1)).exec().into()
}

async fn until_terminating(fleet: Option<&Fleet>) -> Option<std::time::Duration> {
    match fleet {
        Some(fleet) => fleet.until_terminating().await,
        None => std::future::pending().await,
    }
}

/// Notifies the Auto Scaling group that the node has finished, if the group waits for that. A signal ends the wait.
async fn finish_lifecycle(fleet: Option<Fleet>, terminate: &mut Signal, interrupt: &mut Signal) -> anyhow::Result<()> {
    let Some(fleet) = fleet else { return Ok(()) };
    tokio::select! {
        () = fleet.finish() => {}
        _ = terminate.recv() => {}
        _ = interrupt.recv() => {}
    }
    Ok(())
}

/// Every open file and connection is a descriptor; the default of 1,024 is for interactive programs.
fn raise_file_limit() {
    use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
    let limit = getrlimit(Resource::Nofile);
    let raised = Rlimit { current: limit.maximum, maximum: limit.maximum };
    if let Err(error) = setrlimit(Resource::Nofile, raised) {
        tracing::warn!(%error, "cannot raise the limit of open files");
    }
}
