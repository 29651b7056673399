//! `trunkline certs`: creates, renews and rotates the certificates of a cluster.

use std::io::{self, Write as _};
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context as _, Result};
use clap::{Args, Subcommand, ValueEnum};
use comfy_table::Table;
use trunkline_auth::issue::{Directory, Phase, Step, TTL_MAX};
use trunkline_types::access::PrincipalName;

const DEFAULT_DIRECTORY: &str = "certs";
/// The instruction that follows each change of the directory.
pub(crate) const DISTRIBUTE: &str =
    "Copy each subdirectory to the processes that use it. Nodes reload their files without a restart.";

/// Create, renew and rotate the certificates of a cluster
#[derive(Debug, Args)]
#[command(after_help = "Examples:\n  \
    trunkline certs init --cluster prod --host pubsub.example.com\n  \
    trunkline certs client --subject billing --out billing-certs\n  \
    trunkline certs show")]
pub(crate) struct Certs {
    #[command(flatten)]
    location: Location,
    #[command(subcommand)]
    command: Command,
}

#[derive(Debug, Subcommand)]
enum Command {
    /// Create a CA, a certificate for each role, a token signing key and the first administrator's token
    Init {
        /// The name of the cluster, as in the nodes' configuration; must be a DNS label
        #[arg(long, value_name = "NAME", default_value = "trunkline")]
        cluster: String,
        #[command(flatten)]
        hosts: Hosts,
        #[command(flatten)]
        lifetime: Lifetime,
        /// Succeed without a change if the directory is already initialized
        #[arg(long)]
        if_missing: bool,
    },
    /// Replace the certificates and tokens in the directory. The CA, the token key and the hosts stay the same
    Renew {
        #[command(flatten)]
        hosts: Hosts,
        #[command(flatten)]
        lifetime: Lifetime,
    },
    /// Create a client certificate
    Client {
        /// The principal that the certificate names
        #[arg(long, value_name = "NAME")]
        subject: PrincipalName,
        /// The directory that receives ca.pem, tls.crt and tls.key
        #[arg(long, value_name = "DIR")]
        out: PathBuf,
        #[command(flatten)]
        lifetime: Lifetime,
    },
    /// Replace the CA in three steps, without downtime. Distribute the files after each step
    RotateCa {
        /// The step to perform; each is safe to repeat
        step: StepArgument,
        #[command(flatten)]
        lifetime: Lifetime,
    },
    /// List the certificates with their expiry times, and the progress of rotations
    Show,
}

/// The location of the directory that `certs init` creates.
#[derive(Debug, Args)]
pub(crate) struct Location {
    /// The directory with the cluster's keys. Default for `certs init`: ./certs. Default for other commands: the
    /// directory of TRUNKLINE_CA, ./certs or ./data/certs, whichever has keys
    #[arg(long, value_name = "DIR", env = "TRUNKLINE_CERTS", global = true)]
    dir: Option<PathBuf>,
}

#[derive(Debug, Args)]
struct Hosts {
    /// A DNS name or IP address that clients connect to; can be repeated. localhost, 127.0.0.1 and ::1 are always
    /// included
    #[arg(long, value_name = "NAME_OR_IP", value_delimiter = ',')]
    host: Vec<String>,
}

#[derive(Debug, Args)]
struct Lifetime {
    /// How long new certificates are valid
    #[arg(long, value_name = "DURATION", default_value = "365d", value_parser = parse_ttl)]
    ttl: Duration,
}

/// A step of a rotation.
#[derive(Clone, Copy, Debug, ValueEnum)]
pub(crate) enum StepArgument {
    /// Create a new key, and trust both keys
    Start,
    /// Sign with the new key
    Switch,
    /// Stop trusting the old key
    Finish,
}

impl From<StepArgument> for Step {
    fn from(step: StepArgument) -> Self {
        match step {
            StepArgument::Start => Self::Start,
            StepArgument::Switch => Self::Switch,
            StepArgument::Finish => Self::Finish,
        }
    }
}

/// Parses the lifetime of a certificate or token.
pub(crate) fn parse_ttl(text: &str) -> Result<Duration, String> {
    let ttl = humantime::parse_duration(text).map_err(|error| error.to_string())?;
    let is_valid = (Duration::from_secs(1)..=TTL_MAX).contains(&ttl);
    is_valid.then_some(ttl).ok_or_else(|| "must be between 1s and 3650d".into())
}

impl Location {
    pub(crate) fn open(&self) -> Result<Directory> {
        if let Some(dir) = &self.dir {
            return Ok(Directory::open(dir)?);
        }
        let ca = std::env::var_os("TRUNKLINE_CA").map(PathBuf::from);
        let defaults = [DEFAULT_DIRECTORY, "data"].map(Path::new);
        let mut candidates = ca.as_deref().and_then(Path::parent).into_iter().chain(defaults);
        let found = candidates.find(|path| Directory::exists(path) || Directory::exists(&path.join("certs")));
        let found = found.context(
            "cannot find the cluster's keys; pass the directory that `trunkline certs init` created as --dir",
        )?;
        Ok(Directory::open(found)?)
    }
}

impl Certs {
    pub(crate) fn run(self) -> Result<()> {
        match self.command {
            Command::Init { cluster, hosts, lifetime, if_missing } => {
                let path = self.location.dir.unwrap_or_else(|| DEFAULT_DIRECTORY.into());
                if !(if_missing && Directory::exists(&path)) {
                    Directory::init(&path, &cluster, &hosts.host, lifetime.ttl)?;
                    report_init(&path, &cluster);
                }
            }
            Command::Renew { hosts, lifetime } => {
                let directory = self.location.open()?;
                directory.renew(&hosts.host, lifetime.ttl)?;
                let path = directory.path().display();
                eprintln!("Renewed the certificates and tokens in {path}.\nNext: {DISTRIBUTE}");
            }
            Command::Client { subject, out, lifetime } => {
                self.location.open()?.create_client(&subject, lifetime.ttl, &out)?;
                let out = out.display();
                eprintln!(
                    "Created a certificate for {subject}. Use it with:\n  \
                     --ca {out}/ca.pem --cert {out}/tls.crt --cert-key {out}/tls.key\n\
                     Next: Give it permissions with `trunkline acl grant`."
                );
            }
            Command::RotateCa { step, lifetime } => {
                rotate_ca(&self.location.open()?, step.into(), lifetime.ttl)?
            }
            Command::Show => show(&self.location.open()?)?,
        }
        Ok(())
    }
}

fn report_init(path: &Path, cluster: &str) {
    let path = path.display();
    eprintln!(
        "Created the keys and certificates of the cluster {cluster} in {path}:\n  \
         ca.pem       for every client (--ca)\n  \
         admin.token  for the first administrator (--token)\n  \
         ROLE/        for the processes of one role; all/ is for a process with every role\n  \
         operator/    for `trunkline cluster init` and `trunkline cluster add`\n  \
         edge/        for the edge proxy\n  \
         private/     signs certificates and tokens; back it up, and do not copy it to any node\n\
         Next: Copy each subdirectory to its processes, and set tls.ca, tls.cert, tls.key and auth.jwks-file."
    );
}

/// Reports that the step `finish` of `command` had nothing to do.
pub(crate) fn report_no_rotation(command: &str) {
    eprintln!(
        "No rotation is in progress, so nothing changed. To start one, run `trunkline {command} start`."
    );
}

fn rotate_ca(directory: &Directory, step: Step, ttl: Duration) -> Result<()> {
    let phase = directory.ca_phase()?;
    directory.rotate_ca(step, ttl)?;
    let path = directory.path().display();
    match step {
        Step::Finish if phase == Phase::Idle => report_no_rotation("certs rotate-ca"),
        Step::Start => eprintln!(
            "Every ca.pem in {path} now has both the old and the new CA.\n\
             Next: {DISTRIBUTE}\n\
             Give the new ca.pem to every client. Then run `trunkline certs rotate-ca switch`."
        ),
        Step::Switch => eprintln!(
            "All certificates in {path} are now issued by the new CA.\n\
             Next: {DISTRIBUTE}\n\
             Replace all client certificates with `trunkline certs client`, because the old ones stop working at \
             the last step. Then run `trunkline certs rotate-ca finish`."
        ),
        Step::Finish => eprintln!(
            "Every ca.pem in {path} now has only the current CA. Certificates of earlier CAs, including client \
             certificates, stop working when a process loads it.\n\
             Next: {DISTRIBUTE}"
        ),
    }
    Ok(())
}

fn show(directory: &Directory) -> Result<()> {
    let mut table = Table::new();
    table.load_preset(comfy_table::presets::NOTHING).set_header(["FILE", "ISSUER", "EXPIRES"]);
    let authorities = directory.trusted_authorities()?.into_iter().map(|ca| ("ca.pem".to_owned(), ca));
    let leaves = directory.certificates()?;
    let hosts: Vec<String> = leaves.iter().take(1).flat_map(|(_, leaf)| leaf.hosts().cloned()).collect();
    let leaves = leaves.into_iter().map(|(holder, leaf)| (format!("{holder}/tls.crt"), leaf));
    for (file, certificate) in authorities.chain(leaves) {
        let expiry = humantime::format_rfc3339_seconds(certificate.not_after).to_string();
        table.add_row([file, certificate.issuer, expiry]);
    }
    let progress = |phase, command| match phase {
        Phase::Idle => "none in progress".to_owned(),
        Phase::Started => format!("started; the next step is `trunkline {command} switch`"),
        Phase::Switched => format!("switched; the next step is `trunkline {command} finish`"),
    };
    writeln!(
        io::stdout(),
        "directory: {}\ncluster: {}\nhosts: {}\nCA rotation: {}\ntoken key rotation: {}\n\n{}",
        directory.path().display(),
        directory.cluster(),
        hosts.join(", "),
        progress(directory.ca_phase()?, "certs rotate-ca"),
        progress(directory.token_key_phase()?, "token rotate-key"),
        table.trim_fmt(),
    )
    .context("cannot write to standard output")
}
