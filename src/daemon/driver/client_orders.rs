//! What the reply to a block, or to a drain that closes connections, has to say: only the proxy
//! carries these out, and blocks can overlap.

use chinthe_config::{Config, Failure, Forward, IpNet, Service};
use chinthe_core::{OverrideTarget, Overrides, Time};
use chinthe_report::admin::{
    OverrideRefused, OverrideRequest, OverrideSetting, network_text, target_text,
};
use chinthe_report::status::list;

/// Refuses a request that would have no effect. Returns a warning if it has only a part of it.
pub(super) fn check_effect(
    config: &Config,
    overrides: &Overrides,
    request: &OverrideRequest,
    now: Time,
) -> Result<Option<Failure>, OverrideRefused> {
    let outcome = match &request.target {
        OverrideTarget::Client { network, service }
            if request.settings == [OverrideSetting::Blocked(true)] =>
        {
            check_block(config, *network, service.as_deref())
        }
        OverrideTarget::Client { .. } => check_unblock(overrides, &request.target, now),
        target if request.close_after.is_some() => check_closing(config, target).map(|()| None),
        _ => Ok(None),
    };
    outcome.map_err(OverrideRefused::UnknownTarget)
}

fn check_block(
    config: &Config,
    network: IpNet,
    service: Option<&str>,
) -> Result<Option<Failure>, String> {
    let services = config.services.iter();
    let (proxied, forwarded): (Vec<_>, Vec<_>) = services
        .filter(|known| service.is_none_or(|name| known.name == name))
        .partition(|known| known.forward == Forward::Proxy);
    let forwarded =
        (forwarded.iter()).map(|one| format!("`{}` with `forward = \"kernel\"`", one.name));
    let local = (config.vips.iter())
        .filter(|vip| service.is_none() && !vip.local_ports.is_empty())
        .map(|vip| format!("the `local_ports` of `{}`", vip.name));
    let exceptions = list("", forwarded.chain(local), ", ");
    if proxied.is_empty() {
        let cause = if exceptions.is_empty() {
            "a file without services"
        } else {
            &exceptions
        };
        return Err(format!(
            "nothing is blocked: a block acts in the proxy, and doesn't apply to {cause}; use the firewall"
        ));
    }
    // Both are what a backend or a node sees instead of the client.
    let address = network.addr();
    if network == address.into()
        && (config.knows_listen_address(address) || proxied.iter().any(|one| one.is_proxy(address)))
    {
        return Ok(Some(Failure::new(
            format!(
                "{address} is a node, a VIP or a proxy in `accept_proxy`, and the block doesn't apply to the clients behind it"
            ),
            "`chinthe connections` has each client's own address as CLIENT",
        )));
    }
    Ok((!exceptions.is_empty()).then(|| {
        Failure::new(
            format!("the block doesn't apply to {exceptions}"),
            "it acts in the proxy; block the client there with the firewall",
        )
    }))
}

fn check_unblock(
    overrides: &Overrides,
    target: &OverrideTarget,
    now: Time,
) -> Result<Option<Failure>, String> {
    let OverrideTarget::Client { network, service } = target else {
        return Ok(None);
    };
    let (own, others): (Vec<_>, Vec<_>) = overrides
        .blocks_overlapping(*network, service.as_deref(), now)
        .filter_map(|block| match block {
            OverrideTarget::Client { network, service } => Some((network, service)),
            _ => None,
        })
        .partition(|(blocked, _)| *blocked == network);
    let name = target_text(target);
    let Some((other, of)) = others.first() else {
        return Ok(own.is_empty().then(|| {
            Failure::new(
                format!("{name} had no block"),
                "`chinthe status` lists the blocks; `chinthe clients` has the reason of a refusal",
            )
        }));
    };
    let other = network_text(other);
    let hint = format!("`chinthe unblock {other}{}` ends that", list(" ", *of, ""));
    if own.is_empty() {
        Err(format!(
            "{name} has no block of its own, but {other} is blocked; {hint}"
        ))
    } else {
        Ok(Some(Failure::new(format!("{other} stays blocked"), hint)))
    }
}

fn check_closing(config: &Config, target: &OverrideTarget) -> Result<(), String> {
    let has_target = |known: &&Service| match target {
        OverrideTarget::Backend { service, .. } | OverrideTarget::Address { service, .. } => {
            known.name == *service
        }
        OverrideTarget::Everywhere { backend } => {
            known.backends.iter().any(|one| one.name == *backend)
        }
        _ => false,
    };
    config.forwarded_services().find(has_target).map_or(Ok(()), |service| {
        Err(format!(
            "`--close-after` acts in the proxy, and doesn't apply to `{}` with `forward = \"kernel\"`",
            service.name
        ))
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use chinthe_core::{MemberId, Override};

    const SERVICES: &str = "
        [[service]]\nname = 'web'\nlisten = ['80']\nbackend = [{ name = 'a', address = '10.0.0.1:80' }]
        [[service]]\nname = 'fast'\nlisten = ['10.0.0.9:81']\nforward = 'kernel'\nbackend = [{ name = 'b', address = '10.0.0.2:80' }]";

    /// The warning or the refusal for the JSON of a request, after the `earlier` ones.
    fn effect(services: &str, earlier: &[String], json: &str) -> Result<Option<String>, String> {
        let text = format!(
            "[cluster]\nname = 'a'\nseeds = []\n[[vip]]\nname = 'v'\naddress = '10.0.0.9'\nlocal_ports = [22]\n{services}"
        );
        let (config, _) = chinthe_config::parse(&text, "test").unwrap();
        let mut overrides = Overrides::default();
        for json in earlier {
            let request = OverrideRequest::parse(json.as_bytes()).unwrap();
            let entry = Override::new(
                (&request.settings[0]).into(),
                overrides.next_stamp(1, MemberId(1)),
            );
            overrides.insert_if_newer(request.target, entry);
        }
        let request = OverrideRequest::parse(json.as_bytes()).unwrap();
        let outcome = check_effect(&config, &overrides, &request, Time::ZERO);
        outcome
            .map(|warning| Some(warning?.message))
            .map_err(|refused| refused.to_string())
    }

    fn request(network: &str, service: Option<&str>, blocked: bool) -> String {
        let target = serde_json::json!({ "client": { "network": network, "service": service } });
        serde_json::json!({ "target": target, "blocked": blocked }).to_string()
    }

    #[test]
    fn a_block_names_what_it_does_not_apply_to_and_fails_if_it_applies_nowhere() {
        let block = |services, service| effect(services, &[], &request("10.1.0.66", service, true));
        assert_eq!(block(SERVICES, Some("web")), Ok(None));
        assert_eq!(
            block(SERVICES, None).unwrap().unwrap(),
            "the block doesn't apply to `fast` with `forward = \"kernel\"`, the `local_ports` of `v`"
        );
        assert!(
            block(SERVICES, Some("fast"))
                .unwrap_err()
                .contains("`fast`")
        );
        let of_vip = effect(SERVICES, &[], &request("10.0.0.9", Some("web"), true));
        assert!(of_vip.unwrap().unwrap().contains("clients behind it"));
        assert!(block("", None).unwrap_err().contains("`local_ports`"));
    }

    #[test]
    fn unblock_says_if_the_client_had_no_block_or_stays_blocked() {
        let own = request("10.1.0.66", None, true);
        let wider = request("10.1.0.0/24", Some("web"), true);
        let unblock = |earlier: &[String], service| {
            effect(SERVICES, earlier, &request("10.1.0.66", service, false))
        };
        assert_eq!(unblock(std::slice::from_ref(&own), Some("web")), Ok(None));
        assert_eq!(
            unblock(&[], None),
            Ok(Some("client 10.1.0.66 had no block".into()))
        );
        let refusal = unblock(std::slice::from_ref(&wider), None).unwrap_err();
        assert!(
            refusal.contains("`chinthe unblock 10.1.0.0/24 web`"),
            "{refusal}"
        );
        let both = [own, wider];
        assert_eq!(
            unblock(&both, None),
            Ok(Some("10.1.0.0/24 stays blocked".into()))
        );
        assert_eq!(unblock(&both, Some("fast")), Ok(None));
    }

    #[test]
    fn the_connections_that_the_kernel_forwards_can_not_be_closed() {
        let drain = |backend| {
            let json = format!(
                r#"{{"target":{{"backend":"{backend}"}},"state":"drain","close_after":"1s"}}"#
            );
            effect(SERVICES, &[], &json).is_ok()
        };
        assert_eq!(
            ["web/a", "*/a", "fast/b", "*/b"].map(drain),
            [true, true, false, false]
        );
    }
}
