//! `evoring init` and `evoring join`: run one node of a multi-node cluster in the foreground.

use super::access::{self, JoinParams};
use super::local::{stop, supervise};
use super::signals::Signals;
use super::{Context, service, suggest_dir_option, token_files};
use crate::args::machines::{InitArgs, JoinArgs, MachineArgs, PORT};
use crate::client::{Access, Client, LONG_TIMEOUT};
use crate::exit::{Exit, Failure};
use crate::local::group::LocalCoordinator;
use crate::local::registry::{StartedBy, register_if_possible, state_dir};
use crate::local::{AUTHORITY, Binaries, Machine, StateDir, gpu_count, group, own_address, random};
use crate::output::{print, print_json, print_stderr};
use evoring_protocol::ClusterId;
use evoring_protocol::limits::WORKER_SLOTS;
use evoring_protocol::transport::{Authority, Role, look_up};
use std::cell::RefCell;
use std::net::SocketAddr;
use std::path::PathBuf;

/// Lifetime of the join token printed by `evoring init`, in hours.
const HOURS: u64 = 24;

/// Creates a cluster, or resumes the one in the state directory.
pub(super) async fn init(context: &Context, arguments: InitArgs) -> Result<Exit, Failure> {
    let MachineArgs { dir, service, .. } = &arguments.machine;
    let folder = StateDir::open(&machine_folder(dir.as_ref())?)?;
    let machine = match Machine::read(folder.root())? {
        Some(machine) => resized(machine, &arguments.machine, &folder)?,
        None => {
            let cluster = ClusterId(random()?);
            let address = match &arguments.machine.address {
                Some(address) => address.clone(),
                None => SocketAddr::new(own_address(None)?, PORT).to_string(),
            };
            let machine = Machine {
                name: name(&arguments.machine)?,
                coordinator: Some(address),
                is_first: true,
                slots: slots(&arguments.machine),
                gpus: gpus(&arguments.machine),
                others: Vec::new(),
                blobs: arguments.machine.blobs.clone(),
                http: arguments.machine.http,
            };
            machine.write_cluster_file(&folder, cluster)?;
            machine.write(&folder)?;
            machine
        }
    };
    if *service {
        return service::write(folder.root(), "init");
    }
    let options = NodeOptions {
        logs: arguments.machine.logs,
        tokens: arguments.tokens,
    };
    run_node(context, machine, folder, options).await
}

/// Joins this machine to a cluster, or resumes from the state directory.
pub(super) async fn join(context: &Context, arguments: JoinArgs) -> Result<Exit, Failure> {
    let MachineArgs { dir, service, .. } = &arguments.machine;
    let folder = StateDir::open(&machine_folder(dir.as_ref())?)?;
    let machine = match (Machine::read(folder.root())?, &arguments) {
        (Some(machine), _) => {
            if arguments.token.is_some() {
                print_stderr(format_args!(
                    "evoring: this machine has already joined as {}; resuming from {} (use another --dir for another cluster)",
                    machine.name,
                    folder.root().display()
                ));
            }
            resized(machine, &arguments.machine, &folder)?
        }
        (
            None,
            JoinArgs {
                coordinator: Some(coordinator),
                token: Some(token),
                ..
            },
        ) => {
            let invitation = JoinParams {
                coordinator,
                token: &token.read().await?,
                role: match arguments.is_coordinator {
                    true => Role::Coordinator,
                    false => Role::Worker,
                },
                name: name(&arguments.machine)?,
            };
            enter(&arguments, invitation, &folder).await?
        }
        (None, _) => {
            return Err(Failure::usage(format!(
                "this machine has not joined a cluster yet ({}): expected HOST --token TOKEN, as printed by `evoring init`",
                folder.root().display()
            )));
        }
    };
    if *service {
        return service::write(folder.root(), "join");
    }
    let options = NodeOptions {
        logs: arguments.machine.logs,
        tokens: None,
    };
    run_node(context, machine, folder, options).await
}

/// Exchanges a join token for this machine's credentials, and saves them with its configuration.
async fn enter(
    arguments: &JoinArgs,
    invitation: JoinParams<'_>,
    folder: &StateDir,
) -> Result<Machine, Failure> {
    if arguments.machine.blobs.is_some() && !arguments.is_coordinator {
        return Err(Failure::usage(
            "--blobs requires --coordinator; workers get the blob store from the coordinators",
        ));
    }
    let admitted = access::redeem_token(&invitation).await?;
    let cluster = admitted.identity.peer().cluster;
    let mut machine = Machine {
        name: invitation.name.clone(),
        coordinator: None,
        is_first: false,
        slots: slots(&arguments.machine),
        gpus: gpus(&arguments.machine),
        others: admitted.coordinators,
        blobs: arguments.machine.blobs.clone(),
        http: arguments.machine.http,
    };
    let failed = |error| Failure::local("identity", error);
    if let Some(key) = admitted.authority_key {
        let towards = look_up(invitation.coordinator).await.unwrap_or_default();
        machine.coordinator = Some(match &arguments.machine.address {
            Some(address) => address.clone(),
            None => {
                let address = own_address(towards.first().copied())?;
                SocketAddr::new(address, PORT).to_string()
            }
        });
        Authority::save_key(&folder.identity(AUTHORITY), &key).map_err(failed)?;
        machine.write_cluster_file(folder, cluster)?;
    } else {
        let place = Machine::worker_identity(folder);
        admitted.identity.save(&place).map_err(failed)?;
    }
    machine.write(folder)?;
    Ok(machine)
}

/// Options for running a node.
struct NodeOptions {
    /// Whether to print the logs of the child processes.
    logs: bool,
    /// Directory in which to keep a join token file for each role.
    tokens: Option<PathBuf>,
}

/// Runs the machine's processes until a signal arrives.
async fn run_node(
    context: &Context,
    machine: Machine,
    folder: StateDir,
    options: NodeOptions,
) -> Result<Exit, Failure> {
    let mut signals = Signals::new()?;
    let coordinators = u32::from(machine.coordinator.is_some());
    let binaries = Binaries::beside_this_program(coordinators, machine.slots + machine.gpus)?;
    let file = folder.cluster_file();
    let has_coordinator = machine.coordinator.is_some();
    // Only a first start waits for the group: on a restart, the other machines may still be down.
    let is_new = |own: &LocalCoordinator| !own.had_log;
    let own = machine.local_coordinator(&folder).filter(is_new);
    let mut cluster = machine.start(folder, &binaries, options.logs)?;
    let registration = has_coordinator
        .then(|| register_if_possible(state_dir(), &file, StartedBy::Local))
        .flatten();
    let begin = async {
        if !has_coordinator {
            return print_worker_banner(context, &machine);
        }
        let mut client = Client::new(Access::from_file(&file)?, LONG_TIMEOUT);
        let (Some(own), Some(address)) = (own, &machine.coordinator) else {
            if let Some(tokens) = &options.tokens {
                token_files::ensure_tokens(&mut client, tokens).await?;
            }
            return print_coordinator_banner(context, &machine, None);
        };
        if !own.creates {
            print_stderr("evoring: waiting until this machine's coordinator is a voter");
            let own = LocalCoordinator {
                name: machine.name.clone(),
                ..own
            };
            let missing = RefCell::default();
            group::add(&mut client, &own, address.clone(), &missing).await?;
        }
        let token = access::make_token(&mut client, Role::Worker, None, None, HOURS).await?;
        if let Some(tokens) = &options.tokens {
            token_files::ensure_tokens(&mut client, tokens).await?;
        }
        client.close().await;
        print_coordinator_banner(context, &machine, Some(&token.to_string()))
    };
    let outcome = supervise(&mut cluster, &mut signals, begin).await;
    stop(&mut cluster, &mut signals).await;
    drop(registration);
    // Ctrl-C is the documented way to stop this command.
    outcome.map(|exit| match exit {
        Exit::Interrupted => Exit::Ok,
        exit => exit,
    })
}

fn print_worker_banner(context: &Context, machine: &Machine) -> Result<(), Failure> {
    let (name, slots) = (&machine.name, machine.slots);
    if context.style.json {
        return print_json(
            &serde_json::json!({ "machine": name, "slots": slots, "gpus": machine.gpus }),
        );
    }
    print(&format!(
        "this machine has joined the cluster as {name}, with {}\nCtrl-C stops it; `evoring join` resumes it\n",
        slots_text(machine)
    ))
}

fn print_coordinator_banner(
    context: &Context,
    machine: &Machine,
    token: Option<&str>,
) -> Result<(), Failure> {
    let address = machine.coordinator.as_deref().unwrap_or_default();
    let (name, slots) = (&machine.name, machine.slots);
    if context.style.json {
        return print_json(&serde_json::json!({
            "machine": name, "slots": slots, "gpus": machine.gpus, "coordinator": address, "token": token,
        }));
    }
    let worker = match slots + machine.gpus {
        0 => String::new(),
        _ => format!(" and a worker with {}", slots_text(machine)),
    };
    let shown = access::without_port(address);
    let invitation = match token {
        Some(token) => format!(
            "\non other machines, within {HOURS} hours:\n\n    evoring join {shown} --token {token}\n\n"
        ),
        None => String::new(),
    };
    print(&format!(
        "{name} has a coordinator at {address}{worker}\n{invitation}\
         here, in another terminal: evoring workers, evoring submit JOB.toml --follow, evoring token\n\
         Ctrl-C stops this node; the same command resumes it\n"
    ))
}

fn slots_text(machine: &Machine) -> String {
    let slots = match machine.slots {
        1 => "1 slot".to_owned(),
        slots => format!("{slots} slots"),
    };
    match machine.gpus {
        0 => slots,
        gpus => format!("{slots} and {gpus} more with a GPU each"),
    }
}

/// Returns the machine's state directory.
pub(super) fn machine_folder(named: Option<&PathBuf>) -> Result<PathBuf, Failure> {
    match named {
        Some(folder) => Ok(folder.clone()),
        None => {
            let state = state_dir().map_err(|failure| suggest_dir_option(&failure))?;
            Ok(state.join("machine"))
        }
    }
}

fn name(arguments: &MachineArgs) -> Result<String, Failure> {
    arguments.name.clone().map_or_else(Machine::new_name, Ok)
}

/// Updates a machine's saved slot counts and metrics address from the command-line options.
fn resized(
    mut machine: Machine,
    arguments: &MachineArgs,
    folder: &StateDir,
) -> Result<Machine, Failure> {
    if arguments.blobs.is_some() && arguments.blobs != machine.blobs {
        let kept = machine.blobs.as_deref();
        return Err(Failure::usage(format!(
            "--blobs: this cluster's blob store is already {}; jobs would not find their files in another one",
            kept.unwrap_or("on its coordinators")
        )));
    }
    if arguments.no_worker || arguments.slots.is_some() {
        machine.slots = slots(arguments);
    }
    if arguments.no_worker || arguments.gpu_slots.is_some() {
        machine.gpus = gpus(arguments);
    }
    machine.http = arguments.http.or(machine.http);
    machine.write(folder)?;
    Ok(machine)
}

/// Returns the number of GPU slots: as requested, or one per GPU.
fn gpus(arguments: &MachineArgs) -> u32 {
    match arguments.no_worker {
        true => 0,
        false => arguments.gpu_slots.unwrap_or_else(gpu_count),
    }
}

/// Returns the number of CPU slots: as requested, or one per core, since executors are
/// single-threaded.
fn slots(arguments: &MachineArgs) -> u32 {
    let cores = std::thread::available_parallelism().map_or(1, usize::from);
    match arguments.no_worker {
        true => 0,
        false => arguments
            .slots
            .unwrap_or(cores.min(WORKER_SLOTS as usize) as u32),
    }
}
