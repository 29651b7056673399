//! `trunkline certs`: creates, renews, revokes and rotates the certificates of a cluster.

use std::io::{self, Write};
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context as _, Result, anyhow};
use clap::{Args, Subcommand, ValueEnum};
use comfy_table::Table;
use serde::Serialize;
use serde_json::json;
use trunkline_auth::issue::{Directory, Phase, Step, TTL_MAX};
use trunkline_tls::rustls::pki_types::CertificateDer;
use trunkline_tls::rustls::pki_types::pem::PemObject as _;
use trunkline_tls::{Identity, PeerCertificate};
use trunkline_types::access::{PrincipalName, Revocation};

use crate::archive_keys;
use crate::args::AdminConnection;
use crate::confirm::Confirm;
use crate::context::Context;
use crate::revocations::revoke;
use crate::target::Target;

const DEFAULT_DIRECTORY: &str = "certs";
/// The instruction that follows each change of the directory.
pub(crate) const DISTRIBUTE: &str =
    "Copy each subdirectory to the processes that use it. Nodes reload their files without a restart.";

/// Create, renew, revoke and rotate the certificates of a cluster
#[derive(Debug, Args)]
#[command(after_help = "Examples:\n  \
    trunkline certs init --cluster prod --host pubsub.example.com\n  \
    trunkline certs client --subject billing --out billing-certs\n  \
    trunkline certs show")]
pub struct Certs {
    #[command(flatten)]
    location: Location,
    #[command(subcommand)]
    command: Command,
}

#[derive(Debug, Subcommand)]
enum Command {
    /// Create a CA, a certificate for each role, a token signing key, an archive key and the first administrator's token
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
    /// Revoke a client or node certificate in every datacenter, and end its streams. Safe to repeat
    #[command(after_help = "Examples:\n  trunkline certs revoke billing-certs/tls.crt")]
    Revoke {
        /// The certificate, as a PEM file. Without it, use `trunkline token revoke` with --id or --principal
        #[arg(value_name = "CERT_FILE")]
        file: PathBuf,
        #[command(flatten)]
        confirm: Confirm,
        #[command(flatten)]
        connection: AdminConnection,
    },
    /// Replace the CA in three steps, without downtime. Distribute the files after each step
    RotateCa {
        /// The step to perform; each is safe to repeat
        step: StepArgument,
        #[command(flatten)]
        lifetime: Lifetime,
    },
    /// Add a key to archive.key, which encrypts archived messages. Creates the file if it is missing
    AddArchiveKey,
    /// List the certificates with their expiry times, and the progress of rotations
    Show,
}

/// The location of the directory that `certs init` creates.
#[derive(Debug, Args)]
pub(crate) struct Location {
    /// The directory with the cluster's keys. Default for `certs init`: ./certs. Default for other commands: the
    /// directory of TRUNKLINE_CA, ./certs or ./data/certs, whichever has keys. With a profile, the directory of its CA
    #[arg(long, value_name = "DIR", env = "TRUNKLINE_CERTS", global = true)]
    dir: Option<PathBuf>,
}

#[derive(Debug, Args)]
struct Hosts {
    /// A DNS name or IP address that clients connect to; can be repeated. Only the certificates of push, pop, message-id
    /// and the edge proxy get it. localhost, 127.0.0.1 and ::1 are always included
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
    pub(crate) fn open(&self, target: &Target) -> Result<Directory> {
        if let Some(dir) = &self.dir {
            return Ok(Directory::open(dir)?);
        }
        let ca = std::env::var_os("TRUNKLINE_CA").filter(|path| !path.is_empty()).map(PathBuf::from);
        let defaults = match target {
            // The working directory may have the keys of another cluster.
            Target::Profile { ca, .. } => Vec::from_iter(ca.as_deref().and_then(Path::parent)),
            _ => vec![Path::new(DEFAULT_DIRECTORY), Path::new("data")],
        };
        let mut candidates = ca.as_deref().and_then(Path::parent).into_iter().chain(defaults);
        let found = candidates.find(|path| Directory::exists(path) || Directory::exists(&path.join("certs")));
        let found = found.context(
            "cannot find the cluster's keys; pass the directory that `trunkline certs init` created as --dir",
        )?;
        Ok(Directory::open(found)?)
    }
}

impl Certs {
    /// Runs the command.
    pub async fn run(self, context: &mut Context) -> Result<()> {
        let (path, text) = match self.command {
            Command::Init { cluster, hosts, lifetime, if_missing } => {
                let path = self.location.dir.unwrap_or_else(|| DEFAULT_DIRECTORY.into());
                if if_missing && Directory::exists(&path) {
                    let line = json!({ "directory": path.display().to_string() });
                    return Ok(context.out.print_json(line)?);
                }
                Directory::init(&path, &cluster, &hosts.host, lifetime.ttl)?;
                archive_keys::create_if_missing(&path)?;
                let text = describe_init(&path, &cluster);
                (path, text)
            }
            Command::Renew { hosts, lifetime } => {
                let directory = self.location.open(context.out.target())?;
                directory.renew(&hosts.host, lifetime.ttl)?;
                let path = directory.path().display();
                let text = format!("Renewed the certificates and tokens in {path}.\nNext: {DISTRIBUTE}");
                (directory.path().to_owned(), text)
            }
            Command::Client { subject, out: path, lifetime } => {
                self.location.open(context.out.target())?.create_client(&subject, lifetime.ttl, &path)?;
                let out = path.display();
                let text = format!(
                    "Created a certificate for {subject}. Use it with:\n  \
                     --ca {out}/ca.pem --cert {out}/tls.crt --cert-key {out}/tls.key\n\
                     Next: Give it permissions with `trunkline acl grant`."
                );
                (path, text)
            }
            Command::Revoke { file, confirm, connection } => {
                let PeerCertificate { identity, id, .. } =
                    read_certificate(&file).with_context(|| format!("cannot revoke {}", file.display()))?;
                if let Identity::Node(node) = identity {
                    let consequences = format!(
                        "This is a node certificate for {node}. Every process that still uses it is cut off until it has \
                         a new one. `trunkline certs init` gives all nodes of a role the same certificate, so first run \
                         `trunkline certs renew`, and distribute."
                    );
                    confirm.ask(context, &consequences)?;
                }
                return Ok(revoke(Revocation::Credential(id), &connection, context).await?);
            }
            Command::RotateCa { step, lifetime } => {
                let directory = self.location.open(context.out.target())?;
                (directory.path().to_owned(), rotate_ca(&directory, step.into(), lifetime.ttl)?)
            }
            Command::AddArchiveKey => {
                let directory = self.location.open(context.out.target())?;
                let (count, files) = archive_keys::add(directory.path())?;
                (directory.path().to_owned(), describe_archive_keys(count, &files))
            }
            Command::Show => {
                let contents = Contents::read(&self.location.open(context.out.target())?)?;
                return Ok(context.out.print(&contents, Contents::write_text)?);
            }
        };
        Ok(context.out.announce(json!({ "directory": path.display().to_string() }), &text)?)
    }
}

/// Reads the first certificate in a PEM file. Fails unless it is that of a client or a node.
fn read_certificate(path: &Path) -> Result<PeerCertificate> {
    // The parser's errors quote lines of the file, which may be part of a key.
    let leaf = CertificateDer::from_pem_slice(trunkline_text::read_trimmed_lines(path)?.as_bytes()).ok();
    let leaf = leaf.context("it contains no certificate in PEM format")?;
    PeerCertificate::parse(&[leaf]).map_err(|problem| anyhow!(problem))
}

fn describe_init(path: &Path, cluster: &str) -> String {
    let path = path.display();
    format!(
        "Created the keys and certificates of the cluster {cluster} in {path}:\n  \
         ca.pem       for every client (--ca)\n  \
         admin.token  for the first administrator (--token); a copy of it expires after a day\n  \
         ROLE/        for the processes of one role; all/ is for a process with every role\n  \
         push-pop/    for a process with these two roles, which Kafka's clients need\n  \
         operator/    for `trunkline cluster init`\n  \
         edge/        for the edge proxy\n  \
         private/     signs certificates and tokens; back it up, and do not copy it to any node\n\
         Also back up message-store/archive.key, without which archived messages are lost.\n\
         Next: Copy each subdirectory to its processes, and set tls.ca, tls.cert, tls.key and auth.jwks-file."
    )
}

fn describe_archive_keys(count: usize, files: &[PathBuf]) -> String {
    let next = match count {
        1 => "Then set archive.key-file on every store.",
        _ => {
            "Then run `trunkline archive set`. Keep the old keys until all objects that exist now have expired."
        }
    };
    let files = Vec::from_iter(files.iter().map(|file| file.display().to_string())).join(" and ");
    format!(
        "Added a key to {files}, for a total of {}.\nBack the file up, because archived messages are lost without it.\n\
         Next: {DISTRIBUTE}\n{next}",
        crate::output::count(count as u64, "key")
    )
}

/// Returns the result of the step `finish` of `command` if it had nothing to do.
pub(crate) fn no_rotation(command: &str) -> String {
    format!("No rotation is in progress, so nothing changed. To start one, run `trunkline {command} start`.")
}

/// Performs a step, and describes its result and the next one.
fn rotate_ca(directory: &Directory, step: Step, ttl: Duration) -> Result<String> {
    let phase = directory.ca_phase()?;
    directory.rotate_ca(step, ttl)?;
    let path = directory.path().display();
    Ok(match step {
        Step::Finish if phase == Phase::Idle => no_rotation("certs rotate-ca"),
        Step::Start => format!(
            "Every ca.pem in {path} now has both the old and the new CA.\n\
             Next: {DISTRIBUTE}\n\
             Give the new ca.pem to every client. Then run `trunkline certs rotate-ca switch`."
        ),
        Step::Switch => format!(
            "All certificates in {path} are now issued by the new CA.\n\
             Next: {DISTRIBUTE}\n\
             Replace all client certificates with `trunkline certs client`, because the old ones stop working at \
             the last step. Then run `trunkline certs rotate-ca finish`."
        ),
        Step::Finish => format!(
            "Every ca.pem in {path} now has only the current CA. Certificates of earlier CAs, including client \
             certificates, stop working when a process loads it.\n\
             Next: {DISTRIBUTE}"
        ),
    })
}

/// The result of `certs show`.
#[derive(Debug, Serialize)]
struct Contents {
    directory: String,
    cluster: String,
    hosts: Vec<String>,
    ca_rotation: Rotation,
    token_key_rotation: Rotation,
    certificates: Vec<Certificate>,
}

#[derive(Debug, Serialize)]
struct Rotation {
    /// `idle`, `started` or `switched`.
    phase: &'static str,
    /// The command that continues the rotation.
    next_step: Option<String>,
}

#[derive(Debug, Serialize)]
struct Certificate {
    file: String,
    issuer: String,
    /// In RFC 3339 format.
    expires: String,
}

impl Rotation {
    fn new(phase: Phase, command: &str) -> Self {
        let (phase, step) = match phase {
            Phase::Idle => ("idle", None),
            Phase::Started => ("started", Some("switch")),
            Phase::Switched => ("switched", Some("finish")),
        };
        Self { phase, next_step: step.map(|step| format!("trunkline {command} {step}")) }
    }

    fn describe(&self) -> String {
        match &self.next_step {
            Some(command) => format!("{}; the next step is `{command}`", self.phase),
            None => "none in progress".to_owned(),
        }
    }
}

impl Contents {
    fn read(directory: &Directory) -> Result<Self> {
        let authorities = directory.trusted_authorities()?.into_iter().map(|ca| ("ca.pem".to_owned(), ca));
        let leaves = directory.certificates()?;
        let leaves = leaves.into_iter().map(|(holder, leaf)| (format!("{holder}/tls.crt"), leaf));
        let certificates = authorities.chain(leaves).map(|(file, certificate)| Certificate {
            file,
            expires: humantime::format_rfc3339_seconds(certificate.not_after).to_string(),
            issuer: certificate.issuer,
        });
        Ok(Self {
            directory: directory.path().display().to_string(),
            cluster: directory.cluster().to_owned(),
            hosts: directory.hosts()?,
            ca_rotation: Rotation::new(directory.ca_phase()?, "certs rotate-ca"),
            token_key_rotation: Rotation::new(directory.token_key_phase()?, "token rotate-key"),
            certificates: certificates.collect(),
        })
    }

    fn write_text(&self, out: &mut dyn Write) -> io::Result<()> {
        let mut table = Table::new();
        table.load_preset(comfy_table::presets::NOTHING).set_header(["FILE", "ISSUER", "EXPIRES"]);
        for Certificate { file, issuer, expires } in &self.certificates {
            table.add_row([file, issuer, expires]);
        }
        writeln!(
            out,
            "directory: {}\ncluster: {}\nhosts: {}\nCA rotation: {}\ntoken key rotation: {}\n\n{}",
            self.directory,
            self.cluster,
            self.hosts.join(", "),
            self.ca_rotation.describe(),
            self.token_key_rotation.describe(),
            table.trim_fmt(),
        )
    }
}
