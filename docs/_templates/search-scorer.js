// Ranks search results. The weights are Sphinx's defaults, under which a guide ties with every long reference page.
var Scorer = {
  objNameMatch: 11,
  objPartialMatch: 6,
  objPrio: {},
  objPrioDefault: 0,
  title: 15,
  partialTitle: 7,
  term: 5,
  partialTerm: 2,

  /** Favor a page whose file is named after the query. Among equals, put guides first, unless it is a setting. */
  score: ([page, _title, _anchor, _description, score]) => {
    const query = new URLSearchParams(location.search).get("q") ?? "";
    const words = query.toLowerCase().match(/[a-z]{3,}/g) ?? [];
    if (query.includes("_")) {
      return score + Number(page === "docs/reference/settings" || page === "docs/reference/task-options");
    }
    const file = page.split("/").pop();
    const named = words.filter((word) => file.includes(word.slice(0, 4))).length; // "retry" finds retries.md
    const isGuide = page.startsWith("docs/how-to/") || page.startsWith("docs/getting-started/");
    return score + 3 * named + Number(isGuide);
  },
};
