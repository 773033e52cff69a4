//! Templates of queries. One template serves many names: `${…}` in its texts is replaced by parts of the name that a client
//! queries.

use crate::go_format::regexp::Compiler;
use konsul_api::prepared_query::PreparedQuery;
use regex::Regex;

/// The only type of template: it matches all names that begin with the name of the query.
pub(crate) const PREFIX_MATCH_TYPE: &str = "name_prefix_match";
/// The maximum size of a compiled regular expression.
const COMPILED_REGEX_BYTES_MAX: usize = 256 << 10;
/// The longest name for which a template is rendered. Each `${…}` may copy all of it.
const RENDERED_NAME_BYTES_MAX: usize = 1 << 10;

/// Checks that the template can be rendered.
pub(crate) fn check_renderable(query: &PreparedQuery) -> Result<(), String> {
    rendered(query, &query.name).map(drop)
}

/// Renders the template for a name.
pub(crate) fn rendered(query: &PreparedQuery, name: &str) -> Result<PreparedQuery, String> {
    let mut query = query.clone();
    if query.template.kind.is_empty() {
        return Ok(query);
    }
    if name.len() > RENDERED_NAME_BYTES_MAX {
        return Err(format!("the name has {} bytes; at most {RENDERED_NAME_BYTES_MAX} are accepted", name.len()));
    }
    let expression = compile_regex(&query.template.regexp)?;
    let regex_captures = match expression.as_ref().and_then(|expression| expression.captures(name)) {
        Some(captures) => captures.iter().map(|group| group.map_or("", |group| group.as_str())).collect(),
        None => Vec::new(),
    };
    let variables = TemplateVariables {
        full_name: name,
        // The prefix matches in any case, and names are ASCII, so the lengths are equal.
        prefix: name.get(..query.name.len()).unwrap_or(name),
        suffix: name.get(query.name.len()..).unwrap_or_default(),
        regex_captures,
    };
    let service = &mut query.service;
    service.service = variables.interpolate(&service.service)?;
    service.near = variables.interpolate(&service.near)?;
    for text in service.tags.iter_mut().chain(&mut service.ignore_check_ids).flatten() {
        *text = variables.interpolate(text)?;
    }
    if query.template.remove_empty_tags
        && let Some(tags) = &mut service.tags
    {
        tags.retain(|tag| !tag.is_empty());
    }
    for value in service.node_meta.iter_mut().chain(&mut service.service_meta).flat_map(|meta| meta.values_mut()) {
        *value = variables.interpolate(value)?;
    }
    Ok(query)
}

fn compile_regex(text: &str) -> Result<Option<Regex>, String> {
    if text.is_empty() {
        return Ok(None);
    }
    Compiler::new(COMPILED_REGEX_BYTES_MAX).compile(text).map(Some).map_err(|why| format!("Bad Regexp: {why}"))
}

/// The values that `${…}` can refer to.
struct TemplateVariables<'n> {
    full_name: &'n str,
    prefix: &'n str,
    suffix: &'n str,
    regex_captures: Vec<&'n str>,
}

impl TemplateVariables<'_> {
    fn interpolate(&self, text: &str) -> Result<String, String> {
        let mut out = String::new();
        let mut rest = text;
        while let Some((before, behind)) = rest.split_once("${") {
            let (inside, behind) = behind.split_once('}').ok_or_else(|| format!("no }} behind ${{ in '{text}'"))?;
            out.push_str(before);
            out.push_str(self.value_of(inside.trim())?);
            rest = behind;
        }
        out.push_str(rest);
        Ok(out)
    }

    fn value_of(&self, variable: &str) -> Result<&str, String> {
        match variable {
            "name.full" => Ok(self.full_name),
            "name.prefix" => Ok(self.prefix),
            "name.suffix" => Ok(self.suffix),
            // Network segments do not exist here.
            "agent.segment" => Ok(""),
            _ => match capture_number(variable) {
                Some(number) => Ok(self.regex_captures.get(number).copied().unwrap_or_default()),
                None => Err(format!(
                    "${{{variable}}} is not supported; there are name.full, name.prefix, name.suffix and match(N)"
                )),
            },
        }
    }
}

/// Returns the number in `match(N)`.
fn capture_number(variable: &str) -> Option<usize> {
    variable.strip_prefix("match(")?.strip_suffix(')')?.trim().parse().ok()
}

#[cfg(test)]
mod tests {
    use super::*;
    use konsul_api::prepared_query::{ServiceQuery, Template};

    fn query(regexp: &str, service: &str) -> PreparedQuery {
        PreparedQuery {
            name: "geo-".to_owned(),
            template: Template {
                kind: PREFIX_MATCH_TYPE.to_owned(),
                regexp: regexp.to_owned(),
                remove_empty_tags: true,
            },
            service: ServiceQuery {
                service: service.to_owned(),
                tags: Some(vec!["${match(2)}".to_owned(), "v1".to_owned()]),
                ignore_check_ids: Some(vec![service.to_owned()]),
                ..ServiceQuery::default()
            },
            ..PreparedQuery::default()
        }
    }

    #[test]
    fn parts_of_the_query_name_are_interpolated_into_the_template() {
        let table = [
            ("", "${name.suffix}", "geo-web", "web"),
            ("", "${name.full}/${ name.prefix }", "GEO-web", "GEO-web/GEO-"),
            ("^geo-(.*)$", "${match(1)}-x", "geo-web", "web-x"),
            ("^geo-(a)$", "${match(1)}", "geo-web", ""),
            ("", "web", "geo-web", "web"),
        ];
        for (regexp, service, name, expected) in table {
            let rendered = rendered(&query(regexp, service), name).unwrap();
            assert_eq!(rendered.service.service, expected, "{service}");
            assert_eq!(rendered.service.ignore_check_ids.unwrap(), [expected]);
            assert_eq!(rendered.service.tags.unwrap(), ["v1"], "an empty tag is left out");
        }
    }

    #[test]
    fn a_template_that_cannot_be_rendered_is_refused_when_the_query_is_created() {
        for (regexp, service, expected) in [
            ("(", "web", "Bad Regexp: unclosed group"),
            ("", "${name.full", "no } behind ${ in '${name.full'"),
            ("", "${upper(name.full)}", "${upper(name.full)} is not supported"),
        ] {
            let refused = check_renderable(&query(regexp, service)).unwrap_err();
            assert!(refused.starts_with(expected), "{refused}");
        }
    }

    #[test]
    fn an_overlong_query_name_is_refused_before_interpolation() {
        let long = PreparedQuery { name: "n".repeat(2_000), ..query("", &"${name.full}".repeat(1_000)) };
        assert_eq!(check_renderable(&long).unwrap_err(), "the name has 2000 bytes; at most 1024 are accepted");
    }
}
