//! `qsfs web`: print a login link to the web page that every metadata node serves.

use crate::output::{print, print_json};
use qsfs_admin::internal::ClusterChoice;
use qsfs_proto::ticket::LINK_LIFE_MS;
use serde_json::json;
use std::net::SocketAddr;

pub(crate) async fn run(json: bool, cluster: &ClusterChoice) -> anyhow::Result<()> {
    let connection = cluster.connect()?;
    // Use a stale read, because the page is needed most when there is no majority.
    let client = connection.client().stale();
    let members = client.members().await?;
    let processes = client.processes().await?;
    let page = members
        .iter()
        .filter(|member| member.healthy)
        .find_map(|member| {
            let node = processes
                .iter()
                .find(|process| process.role == "metad" && process.name == member.name.as_str())?;
            let listen: SocketAddr = node.web_address.parse().ok()?;
            let address = match listen.ip().is_unspecified() {
                true => format!("{}:{}", member.address.rsplit_once(':')?.0, listen.port()),
                false => listen.to_string(),
            };
            Some((address, &node.web_fingerprint))
        });
    let Some((address, fingerprint)) = page else {
        anyhow::bail!(
            "the metadata node that answers serves no web page; see its log, and start it without --web off"
        )
    };
    let link = format!("https://{address}/login?{}", client.web_ticket().await?.0);
    if json {
        return print_json("web", &json!({ "link": link, "fingerprint": fingerprint }));
    }
    print(&format!(
        "{link}\n\nOpen this link within {} minutes. If the browser warns of the certificate, compare its SHA-256 \
         fingerprint:\n{fingerprint}\n",
        LINK_LIFE_MS / 60_000
    ))
}
