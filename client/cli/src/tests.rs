/// Parses the arguments of one command like the real command line.
pub(crate) fn parsed<T: clap::Args>(arguments: &[String]) -> anyhow::Result<T> {
    let command = T::augment_args(clap::Command::new("flotilla").no_binary_name(true));
    Ok(T::from_arg_matches(&command.try_get_matches_from(arguments)?)?)
}
