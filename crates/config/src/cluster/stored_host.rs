//! Serializes a [`Host`]. Batches of formats up to 6 store some of its settings as entries of [`Host::env`], which are
//! converted as they are read.

use serde::{Deserialize, Deserializer, Serialize, Serializer, de};

use super::destination::Destination;
use super::{Advertise, ConnectionMethod, Host};

impl Serialize for Host {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        Self::serialize(self, serializer)
    }
}

impl<'de> Deserialize<'de> for Host {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let mut host = Self::deserialize(deserializer)?;
        if let Some(address) = host.env.remove("TITAN_ADVERTISE") {
            host.advertise = Advertise::parse(&address).ok();
        }
        if let Some(pod) = host.env.remove("TITAN_POOL_POD") {
            host.reach = ConnectionMethod::Kubernetes(serde_json::from_str(&pod).map_err(de::Error::custom)?);
        }
        if let Some(login_node) = host.env.remove("TITAN_POOL_LOGIN_NODE")
            && let ConnectionMethod::Slurm(node) = &mut host.reach
        {
            node.login_node = Destination::parse(&login_node).ok();
        }
        Ok(host)
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;
    use crate::cluster::{Cluster, Trust};

    fn parse_host(keys: &str) -> Host {
        Cluster::parse(&format!("[[host]]\nname = 'h'\n{keys}"), "c.toml".as_ref(), Trust::Named)
            .unwrap()
            .hosts
            .remove(0)
    }

    fn read_format_6(reach: &Value, env: &Value) -> Host {
        let host = json!({
            "name": "h", "reach": reach, "slots": "cores", "memory": null, "resources": {}, "labels": [], "env": env,
            "setup": null, "agent": null, "workdir": null,
        });
        serde_json::from_value(host).unwrap()
    }

    #[test]
    fn settings_in_the_environment_of_format_6_become_fields() {
        let idle = json!({ "secs": 120, "nanos": 0 });
        let pod = json!({ "pool": "h", "image": "lab/tools", "pods": 1, "template": null, "idle": idle });
        let node = json!({ "pool": "h", "words": [], "time": null, "idle": idle, "cores": null, "node": null });
        for (keys, reach, env) in [
            (
                "kubernetes = 'lab/tools'",
                json!({ "command": ["kubectl"] }),
                json!({ "TITAN_POOL_POD": pod.to_string() }),
            ),
            (
                "ssh = 'ann@hpc:22'\nslurm = ''",
                json!({ "slurm": node }),
                json!({ "TITAN_POOL_LOGIN_NODE": "ann@hpc:22" }),
            ),
            ("local = true\nadvertise = 'gate:7070'", json!("local"), json!({ "TITAN_ADVERTISE": "gate:7070" })),
        ] {
            let host = parse_host(keys);
            assert_eq!(read_format_6(&reach, &env), host);
            assert_eq!(serde_json::from_value::<Host>(json!(host)).unwrap(), host);
        }
    }
}
