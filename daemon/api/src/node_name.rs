//! Names of servers and agents. They are compared without regard to case, as the catalog and DNS compare them.

/// Finds the host with this name. The exact spelling comes first, because earlier releases admitted a server `N2` beside `n2`.
pub fn find_by_name<'h, T>(hosts: &'h [T], name: &str, name_of: impl Fn(&T) -> &str) -> Option<&'h T> {
    hosts.iter().filter(|host| name_of(host).eq_ignore_ascii_case(name)).min_by_key(|host| name_of(host) != name)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_name_is_found_in_any_case_and_its_exact_spelling_first() {
        let hosts = ["n1", "n2", "N2"].map(str::to_owned);
        for (name, expected) in [("N1", Some("n1")), ("n2", Some("n2")), ("N2", Some("N2")), ("n3", None)] {
            assert_eq!(find_by_name(&hosts, name, String::as_str).map(String::as_str), expected, "{name}");
        }
    }
}
