//! Installs and removes the systemd unit that runs this machine's node.

use crate::exit::{Exit, Failure};
use crate::output::print;
use std::path::{Path, PathBuf};
use std::process::Command;

/// File name of the systemd unit that runs this machine's node.
const UNIT: &str = "evoring.service";

/// Returns the unit directory, `systemctl` command and install target: system-wide for root,
/// otherwise per user.
fn systemd_scope() -> Result<(PathBuf, &'static str, &'static str), Failure> {
    if rustix::process::geteuid().is_root() {
        let units = PathBuf::from("/etc/systemd/system");
        return Ok((units, "systemctl", "multi-user.target"));
    }
    let home = std::env::var_os("HOME").ok_or_else(|| Failure::usage("HOME is not set"))?;
    let units = Path::new(&home).join(".config/systemd/user");
    Ok((units, "systemctl --user", "default.target"))
}

/// Writes a systemd unit that runs `evoring COMMAND --dir DIR`.
pub(super) fn write(folder: &Path, command: &str) -> Result<Exit, Failure> {
    let program = std::env::current_exe()
        .map_err(|error| Failure::local("path of the current executable", error))?;
    let (units, systemctl, target) = systemd_scope()?;
    let path = units.join(UNIT);
    let text = unit(&program, command, folder, target);
    std::fs::create_dir_all(&units)
        .and_then(|()| std::fs::write(&path, text))
        .map_err(|error| Failure::local(path.display(), error))?;
    let linger = match systemctl.contains("--user") {
        true => "loginctl enable-linger    # keep it running while you are logged out\n",
        false => "",
    };
    print(&format!(
        "wrote {}; to start it now and at every boot:\n\n{systemctl} daemon-reload\n{systemctl} enable --now evoring\n{linger}",
        path.display()
    ))?;
    Ok(Exit::Ok)
}

/// Stops and removes the systemd unit that uses the state directory `folder`, if there is one.
pub(super) fn remove(folder: &Path) -> Result<(), Failure> {
    let Ok((units, systemctl, _)) = systemd_scope() else {
        return Ok(());
    };
    let path = units.join(UNIT);
    let folder = folder.canonicalize().unwrap_or_else(|_| folder.to_owned());
    let unit = std::fs::read_to_string(&path).unwrap_or_default();
    if !unit.contains(&format!("--dir {}\n", quoted(&folder))) {
        return Ok(());
    }
    let tell = |words: &str| {
        // Ignore errors: without systemd, the unit is not running either.
        let mut words = systemctl.split(' ').chain(words.split(' '));
        let program = words.next().unwrap_or_default();
        let _ = Command::new(program).args(words).output();
    };
    tell("disable --now evoring");
    std::fs::remove_file(&path).map_err(|error| Failure::local(path.display(), error))?;
    tell("daemon-reload");
    Ok(())
}

fn unit(program: &Path, command: &str, folder: &Path, target: &str) -> String {
    format!(
        "[Unit]\nDescription=Evoring cluster node\nAfter=network-online.target\nWants=network-online.target\n\n\
         [Service]\nExecStart={} {command} --dir {}\nRestart=always\nRestartSec=2\nKillSignal=SIGTERM\nSuccessExitStatus=143\n\
         Delegate=memory\nEnvironment=EVORING_CGROUP=delegated\n\n\
         [Install]\nWantedBy={target}\n",
        quoted(program),
        quoted(folder),
    )
}

/// Quotes a path as a systemd argument, escaping `%` and `$`.
fn quoted(path: &Path) -> String {
    let text = path.display().to_string();
    let text = text.replace('\\', "\\\\").replace('"', "\\\"");
    format!("\"{}\"", text.replace('%', "%%").replace('$', "$$"))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The systemd unit runs `evoring` with its state directory, escaping special characters.
    #[test]
    fn units_run_the_same_machine() {
        let text = unit(
            Path::new("/opt/e"),
            "join",
            Path::new("/a b/5%"),
            "default.target",
        );
        assert!(
            text.contains("\nExecStart=\"/opt/e\" join --dir \"/a b/5%%\"\n"),
            "{text}"
        );
    }
}
