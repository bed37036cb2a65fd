//! The settings of the Docker integration.

use std::path::PathBuf;

use herald_document::keys;
use herald_types::TokenSecret;

keys! {
    /// Which containers are registered, and at which addresses.
    #[derive(Clone, Debug)]
    pub struct Config {
        /// Registers the containers that have the label `SERVICE_NAME`. See [Docker and Podman](docker.md).
        enabled: bool => key("docker.enabled"),
        /// The socket of the Docker or Podman engine.
        socket: PathBuf = PathBuf::from("/var/run/docker.sock") => key("docker.socket"),
        /// Registers all containers that have ports. Those without a name are named after their image.
        all: bool => key("docker.all"),
        /// Registers containers with their addresses in this network and their own ports. Default: with their
        /// published ports.
        network: Option<String> => key("docker.network"),
        /// The ACL token with which containers are registered. Default: as for services in configuration files.
        token: Option<TokenSecret> => key("docker.token"),
    }
}
