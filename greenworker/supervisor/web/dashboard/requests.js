// HTTP requests, and the toast that shows their result.

let token = sessionStorage.getItem("token") ?? ""; // per tab
let latest = null; // the latest response from /status
let fleet = {nodes: [], errors: []}; // the latest response from /fleet

/** A failed request. `status` is 0 if the server is unreachable. */
class RequestError extends Error {
  constructor(status, text) {
    super(text);
    this.status = status;
  }
}

/** Return a text's UTF-8 bytes, one in each character. fetch refuses a header with, for example, curly quotes. */
const asHeader = text => String.fromCharCode(...new TextEncoder().encode(text));

/** Send a GET, or a POST if there is a body, and return the JSON response. Throws RequestError. */
async function request(path, body) {
  const options = {cache: "no-store", headers: {}, signal: AbortSignal.timeout(ANSWER_TIMEOUT)};
  if (token) options.headers["X-Greenworker-Token"] = asHeader(token); // Authorization may be a proxy's
  if (body) {
    options.method = "POST";
    options.headers["Content-Type"] = "application/json";
    options.body = JSON.stringify(body);
  }
  const response = await fetch(path, options).catch(() => { throw new RequestError(0, "The server is unreachable"); });
  const answer = await response.json().catch(() => ({error: `Invalid response (HTTP ${response.status})`}));
  if (!response.ok || answer.error) throw new RequestError(response.status, answer.error);
  return answer;
}

const query = fields => new URLSearchParams(Object.entries(fields).filter(([, value]) => value !== ""));

/** Run an action, and show the error if a request fails. */
async function attempt(action, onError = toast) {
  try {
    await action();
  } catch (error) {
    if (!(error instanceof RequestError)) throw error;
    onError(error.message);
  }
}

/** Send a command, show its result, and refresh what it may have changed. */
async function sendCommand(path, fields) {
  if (!await allowed("Making changes requires the token.")) return;
  await attempt(async () => {
    const {ok, still_running: stillRunning = []} = await request(path, fields);
    toast(stillRunning.length ? "" : ok);
    if (stillRunning.length) confirmed("A task is still running", [sentence(ok), ...stillRunning].join("\n\n"));
  });
  poll();
  showList();
}

/** Return a handler that ignores a second click or Enter until `action` has ended, since that would act twice. */
function oneAtATime(action) {
  let isBusy = false;
  return async () => {
    if (isBusy) return;
    isBusy = true;
    try {
      await action();
    } finally {
      isBusy = false;
    }
  };
}

let toastTimer;
function toast(text) {
  setText(find("said"), text);
  clearTimeout(toastTimer);
  toastTimer = setTimeout(() => setText(find("said"), ""), Math.max(TOAST_TIME, READING_TIME * text.length));
}

// The first click of a double click may move another row's button under the pointer, or open a question there.
let lastClick = null;
document.addEventListener("click", event => {
  if (!event.detail || !event.target.closest("button")) return; // a key has no detail
  const isSameSpot = lastClick && Math.hypot(event.x - lastClick.x, event.y - lastClick.y) < 5;
  if (event.detail > 1 || isSameSpot && event.timeStamp - lastClick.timeStamp < DOUBLE_CLICK_TIME) {
    event.preventDefault();
    event.stopPropagation();
  } else {
    lastClick = event;
  }
}, {capture: true});
