//! `evoring quota`: slot usage and quotas per owner.

use super::Context;
use crate::args::machines::{Quota, QuotaArgs};
use crate::client::unexpected;
use crate::exit::{Exit, Failure};
use crate::output::table::{Align, Table};
use crate::output::{print, print_json};
use evoring_protocol::client::{ClientReply, ClientRequest, OPERATORS, OwnerView};

/// Runs `evoring quota`.
pub(super) async fn quota(context: &Context, arguments: QuotaArgs) -> Result<Exit, Failure> {
    let QuotaArgs { owner, slots } = arguments;
    let Some((owner, Quota(slots))) = owner.zip(slots) else {
        let mut client = context.client()?;
        let owners = match client.request(&ClientRequest::Owners).await? {
            ClientReply::Owners(owners) => owners,
            other => return Err(unexpected("Owners", &other)),
        };
        client.close().await;
        return show_owners(context, &owners).map(|()| Exit::Ok);
    };
    let mut client = context.client_for_changes()?;
    let request = ClientRequest::SetQuota {
        owner: owner.clone(),
        slots,
    };
    match client.request(&request).await? {
        ClientReply::Done if context.style.json => {
            print_json(&serde_json::json!({ "owner": owner, "quota": slots }))?;
        }
        ClientReply::Done => print(&match slots {
            Some(slots) => format!("quota of {owner} set to {slots} slots\n"),
            None => format!(
                "quota of {owner} cleared; its jobs get an equal share of the remaining slots\n"
            ),
        })?,
        other => return Err(unexpected("SetQuota", &other)),
    }
    client.close().await;
    Ok(Exit::Ok)
}

fn show_owners(context: &Context, owners: &[OwnerView]) -> Result<(), Failure> {
    if context.style.json {
        let owner = |view: &OwnerView| {
            serde_json::json!({
                "owner": view.owner, "quota": view.quota, "fair_share": view.fair_share,
                "slots": view.slots, "jobs": view.jobs,
            })
        };
        return print_json(&owners.iter().map(owner).collect::<Vec<_>>());
    }
    if owners.is_empty() {
        return print("no active jobs or quotas\n");
    }
    let mut table = Table::new(vec![
        ("owner", Align::Left),
        ("slots in use", Align::Right),
        ("share", Align::Right),
        ("quota", Align::Right),
        ("active jobs", Align::Right),
    ]);
    for view in owners {
        table.row(vec![
            view.owner.clone().unwrap_or_else(|| OPERATORS.to_owned()),
            view.slots.to_string(),
            view.fair_share.to_string(),
            view.quota
                .map_or_else(String::new, |quota| quota.to_string()),
            view.jobs.to_string(),
        ]);
    }
    print(&table.render(context.style.color))
}
