// Dialogs: confirmations, the token, and the details of a task with its actions.

/** Show a dialog with a form; return whether it was submitted. */
function answered(dialog) {
  return new Promise(resolve => {
    dialog.returnValue = "";
    dialog.onclose = () => resolve(dialog.returnValue === "sent");
    dialog.showModal();
  });
}

/** Ask a question. Without a label for `yes`, only inform. */
function confirmed(text, more, yes = "") {
  setText(find("question-text"), text);
  setText(find("question-more"), more);
  Object.assign(find("question-yes"), {textContent: yes, hidden: !yes});
  setText(find("question").querySelector(".close"), yes ? "Cancel" : "Close");
  return answered(find("question"));
}

/** Return what the user has to do in order to `act`. */
function needsToken(act) {
  if (latest?.has_token !== false) return `Enter the token to ${act}.`;
  return `To ${act}, set [http] token in the worker's settings, with 16 characters or more.`;
}

/** Return whether the user is authenticated. If not yet, prompt for the token, giving `why` as the reason. */
async function allowed(why) {
  if (latest?.has_token === false) {
    toast(needsToken("use this"));
    return false;
  }
  while (!latest?.detailed) {
    find("token-why").textContent = why;
    find("token").value = "";
    if (!await answered(find("token-dialog"))) return false;
    token = find("token").value.trim();
    try {
      latest = await request("status");
      sessionStorage.setItem("token", token);
      showView();
    } catch (error) {
      const hint = /["'`\p{Pi}\p{Pf}„]/u.test(token) ? " Enter it without quotes." : "";
      token = "";
      why = error.status === 401 ? `Wrong token.${hint}` : `${error.message}.`;
    }
  }
  poll();
  return true;
}

/** Reload the page without the token. Clearing it piece by piece would miss some, and the answers on their way. */
function forget(notice = "") {
  sessionStorage.removeItem("token");
  sessionStorage.setItem("notice", notice);
  for (const form of document.forms) form.reset(); // a browser may restore their fields
  history.replaceState(null, "", location.hash.split("?")[0] || "#overview"); // a search may name a key
  document.body.hidden = true;
  location.reload();
}

const UNLESS_BLOCKING = "A worker whose event loop is blocked cannot do this. Only killing its process stops a run there.";

async function terminate({id, name}) {
  const blocked = latest.processes.find(each => each.blocked_for && each.blocked_by?.id === id);
  const quoted = `'${id.replaceAll("'", "'\\''")}'`; // the id comes from a message, and will be pasted into a shell
  if (blocked) return confirmed(`${name} cannot be terminated from here`,
    `It blocks the event loop of ${blocked.name}, which therefore takes no commands. To stop it, run on that host:\n\n`
    + `greenworker control revoke ${quoted}\nkill -9 ${blocked.pid}\n\n`
    + "Give the first command the worker's -A or -C. It keeps the task from running again. The process is replaced. "
    + "Its other tasks are interrupted too, and are lost unless they are acknowledged late.");
  const more = `It is stopped and will not run again. ${UNLESS_BLOCKING}`;
  if (!await confirmed(`Terminate ${name}?`, more, "Terminate")) return;
  find("details").close();
  toast(`Terminating ${name}…`);
  sendCommand("revoke", {ids: [id], terminate: true});
}

/** Show a text in a dialog. `again` refreshes it, `task` can be terminated, and `id` and `ids` link to tasks. */
function showDetails(title, more, text, {again, task, name = task?.name, id = task?.id, ids = []}) {
  setText(find("details-title"), title);
  setText(find("details-more"), more);
  setText(find("details-text"), text);
  find("details-text").hidden = !text;
  find("details-ids").replaceChildren(...ids.map(id =>
    make("button", {type: "button", className: "plain id", onclick: () => search(id)}, id)));
  Object.assign(find("details-page"), {hidden: !id, onclick: () => openTask({id})});
  Object.assign(find("details-act"), {hidden: !name, onclick: () => showActions(name)});
  Object.assign(find("details-again"), {hidden: !again, onclick: again});
  Object.assign(find("details-end"), {hidden: !task, onclick: () => terminate(task)});
  if (!find("details").open) find("details").showModal();
}

/** Show what can be done about all tasks of one name. */
async function showActions(name = "") {
  if (!await allowed("Making changes requires the token.")) return;
  const names = new Set([...latest.tasks, ...fleet.errors].map(each => each.name));
  find("actions-names").replaceChildren(...[...names].map(value => make("option", {value})));
  find("actions-task").value = name;
  find("details").close();
  find("actions").showModal();
}

async function actOnTask(action) {
  const [{value: task}, limit] = [find("actions-task"), find("actions-count")];
  if (!find("actions-task").reportValidity() || action === "max_running" && !limit.reportValidity()) return;
  const stopping = (outcome, yes) => [`Terminate all runs of ${task}?`, `${outcome} ${UNLESS_BLOCKING}`, yes];
  const question = {
    requeue: stopping("They run again from the start, at once unless paused.", "Requeue"),
    terminate: stopping("They are stopped and will not run again.", "Terminate"),
    purge_task: [`Delete the waiting messages of ${task}?`, "This covers all queues, and cannot be undone.", "Delete"],
  }[action];
  if (question && !await confirmed(...question)) return;
  find("actions").close();
  if (action === "purge_task") toast(`Purging ${task}…`);
  const path = ["requeue", "terminate"].includes(action) ? "terminate_task" : action;
  if (path === "terminate_task") toast(`Terminating ${task}…`);
  const isName = [...find("actions-names").options].some(each => each.value === task);
  const pattern = isName && action !== "max_running" ? task.replace(/[*?[]/g, "[$&]") : task; // it means only that name
  sendCommand(path, {task: pattern, count: limit.valueAsNumber, requeue: action === "requeue"});
}

find("act").onclick = () => showActions();
for (const each of document.querySelectorAll("#actions button[value]")) each.onclick = () => actOnTask(each.value);

/** Show a running task's stack. `node` is where it runs, unless that is this worker. */
async function showStack(id, node = "") {
  if (!await allowed("Viewing stacks requires the token.")) return;
  await attempt(async () => {
    const {name, queue, age, process, stack} = await request(`stack?${query({id, node})}`);
    const more = `${id} from queue ${queue}, running for ${duration(age)} in ${process}`;
    showDetails(name, more, stack, {again: () => showStack(id, node), task: {id, name}});
  }, text => find("details").open ? setText(find("details-more"), text) : toast(text));
}

/** Show an entry of a node's history. */
async function showTask(task) {
  if (task.state === "STARTED" && task.attempt) return showStack(task.id, task.node); // not on Celery's nodes
  const facts = [
    `${task.id}: ${stateName(task.state).toLowerCase()}`, task.node && `on ${task.node}`,
    task.queue && `from queue ${task.queue}`, task.attempt && `attempt ${task.attempt}`,
    task.due && `due ${day(task.due * 1000)}`,
  ];
  const text = task.traceback || outcomeOf(task);
  const pending = ["STARTED", "RECEIVED", "SCHEDULED", "RETRY"].includes(task.state);
  showDetails(task.name, facts.filter(Boolean).join(", "), text, {task: pending && task, name: task.name, id: task.id});
}

/** Show a group of failures or retries, with the traceback that the node of the latest has kept. */
async function showError(group) {
  if (!await allowed("Viewing tracebacks requires the token.")) return;
  const {name, state, exception, node, ids} = group;
  let text = group.error ?? "";
  if (node) await attempt(async () => {
    text = (await request(`traceback?${query({node, name, state, exception})}`)).traceback || text;
  });
  const times = state === "RETRY" ? counted(group.count, "retry", "retries") : counted(group.count, "failure");
  const more = `${times}, the latest at ${clock(group.at)} on ${node ?? latest.name}`;
  showDetails(`${exception} in ${name}`, more, text, {name, ids});
}
