//! `konsulctl cluster compare`: checks whether all members hold the same state.

use crate::{
    client::ApiRequest,
    context::Context,
    exit::Exit,
    output::{self, yes_no},
};
use konsul_api::cluster::{CompareResponse, ComparedMember};
use std::time::Duration;

/// Timeout: a member may first have to apply a part of the log, and then has to read its whole state.
const COMPARE: Duration = Duration::from_secs(90);

pub(crate) async fn run(context: &Context) -> anyhow::Result<Exit> {
    let answer = ask(context).await?;
    context.output.result(&answer, || in_words(&answer))?;
    Ok(if is_sound(&answer) { Exit::Done } else { Exit::Failed })
}

pub(crate) async fn ask(context: &Context) -> anyhow::Result<CompareResponse> {
    let request = ApiRequest::post("/v1/cluster/compare").patient(COMPARE);
    Ok(context.client.json(&request).await?)
}

/// Returns whether all members are known to hold the same state.
pub(crate) fn is_sound(answer: &CompareResponse) -> bool {
    answer.same && answer.members.iter().all(|member| !member.fenced && member.digest.is_some())
}

pub(crate) fn in_words(answer: &CompareResponse) -> String {
    format!("{}\n\n{}", verdict(answer), members(answer))
}

fn verdict(answer: &CompareResponse) -> String {
    let known = answer.members.iter().filter(|member| member.digest.is_some()).count();
    let (index, all) = (answer.index, answer.members.len());
    match (answer.same, &answer.agreed) {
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

fn members(answer: &CompareResponse) -> String {
    let row = |member: &ComparedMember| {
        let [voter, fenced] = [member.voter, member.fenced].map(yes_no);
        let digest = member.digest.as_ref().or(member.why.as_ref()).map_or("", String::as_str);
        output::row(&[&member.name, &member.id, &voter, &state(answer, member), &fenced, &digest])
    };
    output::table(&["NODE", "ID", "VOTER", "STATE", "FENCED", "DIGEST"], answer.members.iter().map(row))
}

fn state(answer: &CompareResponse, member: &ComparedMember) -> &'static str {
    match (&member.digest, &answer.agreed) {
        (None, _) => "unknown",
        (Some(_), _) if answer.same => "same",
        (Some(digest), Some(agreed)) if digest == agreed => "same",
        (Some(_), Some(_)) => "deviates",
        (Some(_), None) => "disputed",
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn answer(agreed: Option<&str>, digests: &[Option<&str>]) -> CompareResponse {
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
        CompareResponse { index: 9, at: String::new(), same, agreed: agreed.map(str::to_owned), members }
    }

    #[test]
    fn each_member_is_shown_with_its_state() {
        let table = [
            (answer(Some("a"), &[Some("a"), Some("a"), Some("a")]), "All 3 hold", ["same", "same", "same"]),
            (answer(Some("a"), &[Some("a"), Some("a"), None]), "The 2 of 3 that answered", ["same", "same", "unknown"]),
            (answer(Some("a"), &[Some("a"), Some("b"), Some("a")]), "is fenced", ["same", "deviates", "same"]),
            (
                answer(None, &[Some("a"), Some("b"), None]),
                "the correct state is unknown",
                ["disputed", "disputed", "unknown"],
            ),
        ];
        for (answer, said, states) in table {
            assert!(verdict(&answer).contains(said), "{}", verdict(&answer));
            let found: Vec<&str> = answer.members.iter().map(|member| state(&answer, member)).collect();
            assert_eq!(found, states);
            assert!(members(&answer).contains("n3"));
        }
    }
}
