// The class of all tables.

/**
 * A table that is refreshed in position. Existing rows keep their elements, and therefore the focus.
 *
 * A column has `of`, its value in a row, and `show`, which formats the value. With a `title`, it is sortable.
 * `act` turns the cell into a button, and `label` is its accessible name. `pick` makes it a checkbox.
 * `style` has the CSS classes of its cells, and `mark` returns a class that depends on the row. `paint` fills the cell
 * with something other than text. A column that `folds` is shown below the row's name on screens that hide it.
 */
class Table {
  #rows = [];
  #expanded = false;

  constructor(id, {key, columns, sort, empty = "", limit = COLLAPSED_ROWS}) {
    this.key = key;
    this.limit = limit;
    this.columns = columns;
    this.names = columns.find(column => !column.pick); // the column of row headers
    this.folded = columns.find(column => column.folds);
    this.sort = {column: columns.find(column => column.title && column.title === sort), down: true};
    this.element = find(id);
    this.heads = columns.map(column => this.#head(column));
    this.body = make("tbody");
    this.element.append(make("thead", {}, make("tr", {}, ...this.heads)), this.body);
    this.empty = make("p", {className: "soft"}, empty);
    this.more = make("button", {type: "button", className: "plain", onclick: () => {
      this.#expanded = !this.#expanded;
      this.fill(this.#rows);
    }});
    this.element.after(this.empty, this.more);
    this.fill([]);
  }

  /** The selected rows. */
  get picked() {
    return [...this.body.rows].filter(line => line.querySelector("input:checked")).map(line => line.row);
  }

  fill(rows) {
    this.#rows = rows;
    const focused = document.activeElement;
    const shown = this.#sorted().slice(0, this.#expanded ? Infinity : this.limit);
    const keys = new Set(shown.map(this.key));
    const lines = new Map();
    for (const line of [...this.body.rows]) {
      if (keys.has(line.key)) lines.set(line.key, line);
      else line.remove();
    }
    shown.forEach((row, position) => {
      const line = lines.get(this.key(row)) ?? this.#line(row);
      this.#write(line, row);
      if (this.body.rows[position] !== line) this.body.insertBefore(line, this.body.rows[position] ?? null);
    });
    if (focused !== document.activeElement && focused.isConnected) focused.focus({preventScroll: true}); // row moved
    this.element.hidden = !rows.length;
    this.empty.hidden = rows.length > 0 || !this.empty.textContent;
    this.more.hidden = rows.length <= this.limit;
    setText(this.more, this.#expanded ? `Show only ${this.limit}` : `Show all ${count(rows.length)}`);
  }

  /** Return the rows in the chosen order. While the mouse is over the table, rows do not move. */
  #sorted() {
    const {column, down} = this.sort;
    const held = this.element.matches(":hover") ? [...this.body.rows] : [];
    const positions = new Map(held.map((line, position) => [line.key, position]));
    const position = row => positions.get(this.key(row)) ?? positions.size;
    const value = row => column?.of(row) ?? "";
    const compare = (one, other) => (one > other) - (one < other);
    return [...this.#rows].sort((one, other) =>
      position(one) - position(other) || compare(value(one), value(other)) * (down ? -1 : 1));
  }

  #head(column) {
    const head = make("th", {className: column.style ?? "", scope: "col"});
    if (column === this.sort.column) head.ariaSort = "descending";
    if (column.title) head.append(make("button", {type: "button", onclick: () => this.#sortBy(column)}, column.title));
    if (column.pick) {
      const all = make("input", {type: "checkbox", ariaLabel: "Select all", onchange: () => {
        for (const box of this.body.querySelectorAll("input")) box.checked = all.checked;
      }});
      head.append(all);
    }
    return head;
  }

  #sortBy(column) {
    const down = column === this.sort.column ? !this.sort.down : Boolean(column.style?.includes("number"));
    this.sort = {column, down};
    this.heads.forEach((head, index) => {
      head.ariaSort = this.columns[index] !== column ? null : down ? "descending" : "ascending";
    });
    this.fill(this.#rows);
  }

  #line(row) {
    const line = make("tr", {key: this.key(row)});
    for (const column of this.columns) {
      const content = column.pick ? make("input", {type: "checkbox", ariaLabel: column.label(row)})
        : column.act ? make("button", {type: "button", onclick: oneAtATime(() => column.act(line.row))})
        : make("span");
      const cell = make(column === this.names ? "th" : "td", {className: column.style ?? ""}, content);
      if (column === this.names) cell.scope = "row";
      line.append(cell);
    }
    if (this.folded) {
      const style = this.folded.style.includes("minor") ? "instead-of-minor" : "instead-of-wide";
      line.querySelector("th").append(make("small", {className: style}));
    }
    return line;
  }

  #write(line, row) {
    line.row = row;
    this.columns.forEach((column, index) => {
      if (column.pick) return;
      const content = line.cells[index].firstElementChild;
      if (column.paint) return column.paint(content, row);
      const value = column.of(row);
      const text = String((column.text ? column.text(row) : column.show ? column.show(value) : value) ?? "");
      if (column === this.names || column.style?.includes("name")) setName(content, text);
      else setText(content, text);
      if (column === this.folded) setName(line.querySelector("th > small"), text);
      if (column.act) content.hidden = !text;
      if (column.label) content.ariaLabel = column.label(row);
      if (column.mark) content.className = column.mark(row);
      if (!column.style?.includes("number")) content.title = text; // the cell may truncate it
    });
  }
}
