//! Prints figures as a Markdown table, with a column per profile.

use super::Figure;

/// The table of these profiles, each with its name and its figures.
pub fn markdown(columns: &[(String, Vec<Figure>)]) -> String {
    let mut labels = Vec::new();
    for figure in columns.iter().flat_map(|(_, figures)| figures) {
        if !labels.contains(&&figure.label) {
            labels.push(&figure.label);
        }
    }
    let line = |first: &str, cell: &dyn Fn(&str, &[Figure]) -> String| {
        let cells = columns.iter().map(|(name, figures)| cell(name, figures));
        format!("| {first} | {} |\n", cells.collect::<Vec<_>>().join(" | "))
    };
    let mut table = line("", &|name, _| format!("`{name}`"));
    table += &line("---", &|_, _| "---:".to_owned());
    for label in labels {
        table += &line(label, &|_, figures| {
            let found = figures.iter().find(|figure| figure.label == *label);
            found.map(|figure| figure.value.clone()).unwrap_or_default()
        });
    }
    table
}

#[cfg(test)]
mod tests {
    use super::super::figure;
    use super::*;

    #[test]
    fn a_figure_that_one_profile_lacks_leaves_its_cell_empty() {
        let columns = [
            ("home".to_owned(), vec![figure("a", "1".into())]),
            (
                "far".to_owned(),
                vec![figure("b", "3".into()), figure("a", "2".into())],
            ),
        ];
        let expected =
            "|  | `home` | `far` |\n| --- | ---: | ---: |\n| a | 1 | 2 |\n| b |  | 3 |\n";
        assert_eq!(markdown(&columns), expected);
    }
}
