//! Clusters whose configuration is an import of keepalived's and haproxy's files.

use chinthe_lab::Sandbox;

use crate::support::cluster::{self, Cluster};
use crate::support::harness::{Outcome, Test, test_fn};

pub(super) const TESTS: &[Test] = &[test_fn!(
    ipv4_clients_of_an_ipv6_listener_are_served_although_another_service_has_no_backend
)
.long()];

/// Both scripts have no weight: a node on which one fails can't hold the VIP.
const KEEPALIVED: &str = r#"
vrrp_script haproxy_runs {
  script "killall -0 haproxy"
}
vrrp_script quoted {
  script "/bin/sh -c 'test 1 = 1'"
}
vrrp_instance vi_1 {
  virtual_ipaddress {
    192.168.56.69/24 dev eth1
  }
  interface eth1
  priority PRIORITY
  unicast_src_ip ADDRESS
  track_script {
    haproxy_runs
    quoted
  }
}
"#;

const HAPROXY: &str = "
listen retired
  bind *:81
  server old 192.168.56.11:81 check
listen web
  bind :::80 v4v6
  server web1 192.168.56.11:80 check
  server web2 192.168.56.12:80 check
";

fn ipv4_clients_of_an_ipv6_listener_are_served_although_another_service_has_no_backend(
    sandbox: Sandbox,
) -> Outcome {
    let node = |name: &str, priority: &str, address: &str| {
        (
            format!("{name}.conf"),
            KEEPALIVED
                .replace("PRIORITY", priority)
                .replace("ADDRESS", address),
        )
    };
    let keepalived = [
        node("ha1", "101", "192.168.56.21"),
        node("ha2", "100", "192.168.56.22"),
    ];
    let haproxy = [("haproxy.cfg".to_owned(), HAPROXY.to_owned())];
    let imported = chinthe_import::import(&keepalived, &haproxy, "")?;
    // Returns when ha1 holds the VIP and serves the client.
    Cluster::of(cluster::with_file(sandbox, imported.toml))?.assert_one_answerer();
    Ok(())
}
