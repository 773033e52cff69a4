//! `konsulctl cluster compare`: checks whether all members hold the same state.

use crate::{
    client::ApiRequest,
    context::Context,
    exit::Exit,
    output::{self, yes_no},
};
use konsul_api::cluster::{ComparedMember, StateComparisonResponse};
use std::time::Duration;

/// Timeout: a member may first have to apply a part of the log, and then has to read its whole state.
const COMPARE_TIMEOUT: Duration = Duration::from_secs(90);

pub(crate) async fn run(context: &Context) -> anyhow::Result<Exit> {
    let response = compare_states(context).await?;
    context.output.print_result(&response, || describe(&response))?;
    Ok(if all_states_match(&response) { Exit::Done } else { Exit::Failed })
}

pub(crate) async fn compare_states(context: &Context) -> anyhow::Result<StateComparisonResponse> {
    let request = ApiRequest::post("/v1/cluster/compare").extend_timeout(COMPARE_TIMEOUT);
    Ok(context.client.send_for_json(&request).await?)
}

/// Returns whether all members are known to hold the same state.
pub(crate) fn all_states_match(response: &StateComparisonResponse) -> bool {
    response.same && response.members.iter().all(|member| !member.fenced && member.digest.is_some())
}

pub(crate) fn describe(response: &StateComparisonResponse) -> String {
    format!("{}\n\n{}", comparison_summary(response), members_table(response))
}

pub(crate) fn comparison_summary(response: &StateComparisonResponse) -> String {
    let known = response.members.iter().filter(|member| member.digest.is_some()).count();
    let index = response.index;
    let all = response.members.len();
    match (response.same, &response.agreed) {
        (true, _) if known == all => format!("All {all} hold the same state at index {index}."),
        (true, _) => format!("The {known} of {all} that answered hold the same state at index {index}."),
        (false, Some(_)) => {
            format!(
                "The states differ at index {index}: a member that deviates from the majority is fenced, and answers no requests."
            )
        }
        (false, None) => format!(
            "The states differ at index {index}, and no majority holds the same state, so the correct state is \
             unknown. Stop all writes, and see the runbook corrupted-storage."
        ),
    }
}

fn members_table(response: &StateComparisonResponse) -> String {
    let row = |member: &ComparedMember| {
        let [voter, fenced] = [member.voter, member.fenced].map(yes_no);
        let digest = member.digest.as_ref().or(member.why.as_ref()).map_or("", String::as_str);
        output::row(&[&member.name, &member.id, &voter, &member_state_label(response, member), &fenced, &digest])
    };
    output::table(&["NODE", "ID", "VOTER", "STATE", "FENCED", "DIGEST"], response.members.iter().map(row))
}

fn member_state_label(response: &StateComparisonResponse, member: &ComparedMember) -> &'static str {
    match (&member.digest, &response.agreed) {
        (None, _) => "unknown",
        (Some(_), _) if response.same => "same",
        (Some(digest), Some(agreed)) if digest == agreed => "same",
        (Some(_), Some(_)) => "deviates",
        (Some(_), None) => "disputed",
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn comparison(agreed: Option<&str>, digests: &[Option<&str>]) -> StateComparisonResponse {
        let member = |(id, digest): (u64, &Option<&str>)| ComparedMember {
            id,
            name: format!("n{id}"),
            voter: true,
            digest: digest.map(str::to_owned),
            why: digest.is_none().then(|| "it is away".to_owned()),
            fenced: agreed.is_some() && digest.is_some() && *digest != agreed,
        };
        let same = digests.iter().flatten().collect::<std::collections::BTreeSet<_>>().len() < 2;
        let members = (1..).zip(digests).map(member).collect();
        StateComparisonResponse { index: 9, at: String::new(), same, agreed: agreed.map(str::to_owned), members }
    }

    #[test]
    fn each_member_is_labelled_as_same_deviating_disputed_or_unknown() {
        let table = [
            (comparison(Some("a"), &[Some("a"), Some("a"), Some("a")]), "All 3 hold", ["same", "same", "same"]),
            (
                comparison(Some("a"), &[Some("a"), Some("a"), None]),
                "The 2 of 3 that answered",
                ["same", "same", "unknown"],
            ),
            (comparison(Some("a"), &[Some("a"), Some("b"), Some("a")]), "is fenced", ["same", "deviates", "same"]),
            (
                comparison(None, &[Some("a"), Some("b"), None]),
                "the correct state is unknown",
                ["disputed", "disputed", "unknown"],
            ),
        ];
        for (response, text, states) in table {
            assert!(comparison_summary(&response).contains(text), "{}", comparison_summary(&response));
            let found: Vec<&str> =
                response.members.iter().map(|member| member_state_label(&response, member)).collect();
            assert_eq!(found, states);
            assert!(members_table(&response).contains("n3"));
        }
    }
}
