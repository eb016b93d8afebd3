//! Cluster files whose host runs a shell script instead of an agent, for testing how titan handles protocol violations.

use titan_proto::PROTOCOL_VERSION;
use titan_proto::handshake::{Hello, HostEnvironment, PeerRole};
use titan_proto::id::Epoch;

/// Shell script that fakes a host's reply to the bootstrap script, which titan sends to install and start the agent.
///
/// It reads the bootstrap script from stdin without running it, and prints one reply, for which `ANSWER` is a
/// placeholder. Titan recognizes the reply by a marker, which the bootstrap script assigns to `_titan_marker`. Titan
/// treats all subsequent output as coming from the agent.
const REPLY_SCRIPT: &str = r#"while read -r line; do case "$line" in _titan_marker=*) eval "mark=${line#*=}";; "} # end of script") break;; esac; done; printf '%s ANSWER\n' "$mark""#;

/// Encodes an agent's `Hello` message with the given protocol version and build ID.
pub fn encode_hello(protocol_version: u16, build_id: &str) -> Vec<u8> {
    let hello = Hello {
        version: protocol_version,
        role: PeerRole::Agent,
        build: build_id.to_owned(),
        target: "x86_64-linux".to_owned(),
        cores: 2,
        memory_bytes: 4 << 30,
        batch: None,
        session: None,
        epoch: Epoch(0),
        last_received: 0,
        is_sole_agent: false,
        adopts_attempts: false,
        has_stored_results: false,
        environment: HostEnvironment::default(),
    };
    hello.encode()
}

/// Encodes a `Hello` message that matches titan's own protocol version and build ID.
pub fn valid_hello() -> Vec<u8> {
    encode_hello(PROTOCOL_VERSION, &titan_agent::build_id())
}

/// Returns a cluster file with one host, named `stranger`, whose connection command runs `script`.
pub fn cluster_with_script(script: &str) -> String {
    format!("[[host]]\nname = \"stranger\"\ncommand = [\"sh\", \"-c\", '''\n{script}''']\n")
}

/// Returns a cluster file whose host reports that the agent is already installed, then runs `script` in place of the
/// agent.
pub fn cluster_with_fake_agent(script: &str) -> String {
    cluster_with_bootstrap_reply("have", script)
}

/// Returns a cluster file whose host sends `reply` in response to the bootstrap script, then runs `script`.
pub fn cluster_with_bootstrap_reply(reply: &str, script: &str) -> String {
    cluster_with_script(&format!("{}\n{script}", REPLY_SCRIPT.replace("ANSWER", reply)))
}
