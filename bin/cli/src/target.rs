//! The origin of a command's addresses, which its errors and confirmations mention.

use std::path::PathBuf;

/// The flag and the variable that select the client addresses, for error messages.
pub(crate) const ENDPOINTS_SETTING: &str = "--endpoints or TRUNKLINE_ENDPOINTS";

/// The way in which the cluster of a command was selected.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub enum Target {
    /// No profile, address or credential is set, so the command calls the addresses of `trunkline dev`.
    Unconfigured,
    /// Flags or environment variables describe the cluster, or the command calls none.
    #[default]
    Arguments,
    /// A profile describes the cluster.
    Profile {
        /// The profile's name, or the path of its file.
        name: String,
        /// The profile's CA file.
        ca: Option<PathBuf>,
        /// The flags that replace addresses of the profile, such as `--admin`.
        address_flags: Vec<String>,
    },
    /// A profile is selected, but it is ignored because an address is set elsewhere.
    IgnoredProfile {
        /// The profile's name, or the path of its file.
        name: String,
        /// The flag or the variable that sets the address.
        setting: String,
        /// Whether the profile was selected by a flag or a variable, and not by `trunkline profile use`.
        is_explicit: bool,
    },
    /// `--dc` restricts the client calls to one datacenter.
    Datacenter {
        /// The datacenter's name.
        name: String,
        /// The way in which its cluster was selected.
        cluster: Box<Self>,
    },
}

impl Target {
    /// Returns the target without its restriction to a datacenter.
    fn cluster(&self) -> &Self {
        if let Self::Datacenter { cluster, .. } = self { cluster } else { self }
    }

    /// Returns the warning to print before the command runs. Scripts that set their own addresses get none, whichever
    /// profile their user has made the default.
    pub(crate) fn warning(&self) -> Option<String> {
        let Self::IgnoredProfile { name, setting, is_explicit: true } = self.cluster() else { return None };
        Some(format!("warning: profile {name} is ignored, because {setting} is set"))
    }

    /// Returns the sentence that tells the user, before a confirmation, which cluster would be changed.
    pub(crate) fn describe(&self) -> Option<String> {
        match self {
            Self::Unconfigured | Self::Arguments => None,
            Self::Datacenter { cluster, .. } => cluster.describe(),
            Self::Profile { name, .. } => Some(format!("This command uses profile {name}.")),
            Self::IgnoredProfile { name, setting, .. } => {
                Some(format!("This command ignores profile {name}, because {setting} is set."))
            }
        }
    }

    /// Returns the next step for a call that may have failed for lack of the profile's credentials, unless
    /// [`Self::warning`] has explained that.
    pub(crate) fn ignored_profile_hint(&self) -> Option<String> {
        let Self::IgnoredProfile { name, setting, is_explicit: false } = self.cluster() else { return None };
        Some(format!(
            "Profile {name} was ignored, because {setting} is set. To use its credentials at another address, give both \
             --profile and that address as flags."
        ))
    }

    /// Returns the next step if a server has not accepted the credentials.
    pub(crate) fn credentials_hint(&self) -> String {
        match self.cluster() {
            Self::Profile { name, .. } => {
                format!("Check the credentials with `trunkline profile show {name}`.")
            }
            _ => {
                "Pass credentials with --token or TRUNKLINE_TOKEN, or with --cert and --cert-key.".to_owned()
            }
        }
    }

    /// Returns the addresses that were tried and the next step, if none is reachable. The error itself names only one.
    /// `setting` names the flag and the variable for those addresses.
    pub(crate) fn unreachable_hint(&self, setting: &str) -> String {
        match self {
            Self::Unconfigured => format!(
                "No cluster is selected. Select one with --profile, {setting}, or start a local one with `trunkline dev`."
            ),
            Self::Datacenter { name, cluster }
                if setting == ENDPOINTS_SETTING && **cluster != Self::Unconfigured =>
            {
                format!(
                    "Only {name} was tried. Check that the server is running, or omit --dc to use another datacenter."
                )
            }
            Self::Datacenter { cluster, .. } => cluster.unreachable_hint(setting),
            Self::Profile { name, address_flags, .. } => {
                match address_flags.iter().find(|flag| setting.starts_with(flag.as_str())) {
                    Some(flag) => format!(
                        "Every address in {flag} was tried. Check that the server is running, or omit {flag} to use the \
                         addresses of profile {name}."
                    ),
                    None => format!(
                        "Every address in profile {name} was tried. Check that the servers are running, and that the \
                         profile lists every datacenter."
                    ),
                }
            }
            Self::Arguments | Self::IgnoredProfile { .. } => format!(
                "Every listed address was tried. Check that the server is running. To try other servers too, list their addresses in {setting}."
            ),
        }
    }
}
