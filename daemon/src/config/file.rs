//! Reads the TOML file into settings, each with its line.

use super::keys;
use super::raw::LineLocator;
use super::settings::{Assignment, Layer, Origin, Problem};
use std::borrow::Cow;
use std::path::Path;
use toml::Spanned;
use toml::de::{DeTable, DeValue};

/// Returns all settings of the file, and all problems that are found without interpreting values.
pub(super) fn read(path: &Path, text: &str) -> Layer {
    let lines = LineLocator(text);
    let (document, errors) = DeTable::parse_recoverable(text);
    if !errors.is_empty() {
        let problems = errors.iter().map(|error| syntax_problem(error, path, &lines)).collect();
        return Layer { problems, ..Layer::default() };
    }
    let mut parser = FileParser { lines, path, layer: Layer::default() };
    for (name, content) in document.get_ref() {
        parser.parse_section(name, content);
    }
    parser.layer
}

fn syntax_problem(error: &toml::de::Error, path: &Path, lines: &LineLocator<'_>) -> Problem {
    let line = error.span().map_or(1, |span| lines.line_at_offset(span.start));
    let origin = Origin::File { path: path.to_owned(), line };
    Problem::at(&origin, format!("not valid TOML: {}", error.message().replace('\n', "; ")))
}

struct FileParser<'t> {
    lines: LineLocator<'t>,
    path: &'t Path,
    layer: Layer,
}

impl FileParser<'_> {
    fn origin_at(&self, offset: usize) -> Origin {
        Origin::File { path: self.path.to_owned(), line: self.lines.line_at_offset(offset) }
    }

    /// Parses a top-level entry, which should be a section. The keys of an unknown section are parsed too, so that each is reported as
    /// unknown.
    fn parse_section(&mut self, name: &Spanned<Cow<'_, str>>, content: &Spanned<DeValue<'_>>) {
        let origin = self.origin_at(name.span().start);
        let name = name.get_ref();
        let is_known = keys::SECTIONS.iter().any(|(section, _)| section == name);
        match content.get_ref() {
            DeValue::Table(entries) if is_known || !entries.is_empty() => {
                for (key, value) in entries {
                    self.parse_key(&format!("{name}.{}", key.get_ref()), key.span().start, value);
                }
            }
            _value if is_known => {
                let text = format!("`{name}` is a section: write [{name}] and its keys below");
                self.layer.problems.push(Problem::at(&origin, text));
            }
            _value => self.layer.problems.push(Problem::at(&origin, keys::unknown_key_error(name))),
        }
    }

    fn parse_key(&mut self, path: &str, offset: usize, value: &Spanned<DeValue<'_>>) {
        let origin = self.origin_at(offset);
        match keys::find(path) {
            Some(key) => {
                self.layer.assignments.push(Assignment { key, raw: self.lines.locate_value(value).raw, origin })
            }
            None => self.layer.report_unknown_key(path, &origin),
        }
    }
}
