// Dead letters.

let opened = ""; // the queue whose dead letters are shown

async function showLetters(queue) {
  if (!await allowed("Viewing dead letters requires the token.")) return;
  location.hash = "dead";
  await attempt(async () => {
    const {total, letters: listed} = await request(`dead?${query({queue, limit: MAX_LETTERS})}`);
    opened = queue;
    letters.fill(listed);
    find("letters").querySelector("thead input").checked = false;
    setText(find("letters-title"), `Dead letters of ${queue}`);
    const rest = `only ${count(listed.length)} of ${count(total)} are listed and can be selected; `
      + "greenworker dead retry --all requeues them all";
    setText(find("letters-note"), total > listed.length ? rest : "");
    find("letters-box").hidden = false;
    find("letters-box").scrollIntoView({block: "nearest"});
  });
}

/** Requeue or delete the selected dead letters. */
async function settleLetters(path, confirm) {
  const ids = letters.picked.map(letter => letter.id);
  if (!ids.length) return toast("Select some messages first.");
  if (!await confirm(ids.length)) return;
  await sendCommand(path, {queue: opened, ids});
  await showLetters(opened);
}

find("letters-retry").onclick = oneAtATime(() => settleLetters("dead/retry", () => true));
find("letters-drop").onclick = () => settleLetters("dead/drop", number =>
  confirmed(`Delete ${counted(number, "dead letter")}?`, "This cannot be undone.", "Delete"));
