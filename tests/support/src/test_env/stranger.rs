//! Hosts that answer as no agent does: commands of a cluster file.

use titan_proto::PROTOCOL_VERSION;
use titan_proto::handshake::{Hello, Role, Surroundings};
use titan_proto::id::Epoch;

/// Line of sh that reads titan's start script from stdin and prints an answer, which replaces ANSWER. titan takes all
/// that follows for the agent's.
const ANSWER: &str = r#"while read -r line; do case "$line" in m=*) mark=${line#m=};; "titan_start; }") break;; esac; done; printf '%s ANSWER\n' "$mark""#;

/// The hello of an agent with that version and build.
pub fn hello(version: u16, build: &str) -> Vec<u8> {
    let hello = Hello {
        version,
        role: Role::Agent,
        build: build.to_owned(),
        target: "x86_64-linux".to_owned(),
        cores: 2,
        memory_bytes: 4 << 30,
        kernels: vec!["mandelbrot".to_owned()],
        batch: None,
        session: None,
        epoch: Epoch(0),
        last_seen: 0,
        is_alone: false,
        adopts: false,
        surroundings: Surroundings::default(),
    };
    hello.encode()
}

/// The hello of an agent with titan's own version and build.
pub fn good_hello() -> Vec<u8> {
    hello(PROTOCOL_VERSION, &titan_agent::build())
}

/// A cluster file with one host, `stranger`, which is reached through this shell script.
pub fn cluster(script: &str) -> String {
    format!("[[host]]\nname = \"stranger\"\ncommand = [\"sh\", \"-c\", '''\n{script}''']\n")
}

/// A cluster file whose host says that the agent is there, and then runs this script.
pub fn cluster_with_agent(script: &str) -> String {
    cluster_that_answers("have", script)
}

/// A cluster file whose host gives this answer to the start script, and then runs this script.
pub fn cluster_that_answers(answer: &str, script: &str) -> String {
    cluster(&format!("{}\n{script}", ANSWER.replace("ANSWER", answer)))
}
