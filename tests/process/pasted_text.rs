//! Users' text stays text in commands, terminals, spreadsheets and pages.
