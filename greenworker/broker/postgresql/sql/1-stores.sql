-- Results and chords: see greenworker/results.

CREATE TABLE greenworker.results (
    task_id text COLLATE "C" PRIMARY KEY,
    status text NOT NULL,
    content_type text NOT NULL,
    content_encoding text NOT NULL,
    expires_at float8 NOT NULL,
    document bytea NOT NULL
) WITH (autovacuum_vacuum_scale_factor = 0.05);
CREATE INDEX results_expiring ON greenworker.results (expires_at);

CREATE TABLE greenworker.groups (
    group_id text COLLATE "C" PRIMARY KEY,
    expires_at float8 NOT NULL,
    tree text,     -- the JSON of a saved group
    size integer,  -- this and the rest are for chords
    counted integer NOT NULL DEFAULT 0,
    claim text     -- the id of the part that ends the chord, and empty once it has
);
CREATE INDEX groups_expiring ON greenworker.groups (expires_at);

CREATE TABLE greenworker.chord_parts (
    group_id text COLLATE "C" REFERENCES greenworker.groups ON DELETE CASCADE,
    place float8,
    task_id text COLLATE "C",
    arrival bigint GENERATED ALWAYS AS IDENTITY,
    document bytea NOT NULL,
    PRIMARY KEY (group_id, place, task_id)
);

-- Counts parts of one chord. claimant is the part that has the claim, if it is among these.
CREATE FUNCTION greenworker.count_parts(
    chord text, lifetime float8, parts jsonb, documents bytea,
    OUT has_ended boolean, OUT is_sized boolean, OUT claimant text
) LANGUAGE plpgsql AS $$
DECLARE
    found_group greenworker.groups;
    added integer;
BEGIN
    INSERT INTO greenworker.groups AS g VALUES (chord, greenworker.unix_time() + lifetime)
    ON CONFLICT (group_id) DO UPDATE
    SET expires_at = CASE g.claim WHEN '' THEN g.expires_at ELSE greatest(g.expires_at, excluded.expires_at) END
    RETURNING * INTO found_group;
    has_ended := coalesce(found_group.claim = '', false);
    is_sized := found_group.size IS NOT NULL;
    IF has_ended THEN
        RETURN;
    END IF;
    INSERT INTO greenworker.chord_parts (group_id, place, task_id, document)
    SELECT chord, coalesce(place, 'Infinity'), task_id, substring(documents FROM start FOR size)
    FROM jsonb_to_recordset(parts) AS (place float8, task_id text, start integer, size integer)
    ON CONFLICT DO NOTHING;
    GET DIAGNOSTICS added = ROW_COUNT;
    IF found_group.counted + added >= found_group.size THEN
        claimant := coalesce(found_group.claim, parts->-1->>'task_id');
    END IF;
    UPDATE greenworker.groups SET counted = counted + added, claim = coalesce(claim, claimant) WHERE group_id = chord;
END $$;

CREATE FUNCTION greenworker.end_chord(chord text, lifetime float8, saved_lifetime float8) RETURNS void
LANGUAGE sql AS $$
    UPDATE greenworker.groups SET size = NULL, counted = 0, claim = '',
        expires_at = greenworker.unix_time() + CASE WHEN tree IS NULL THEN lifetime ELSE saved_lifetime END
    WHERE group_id = chord;
    DELETE FROM greenworker.chord_parts WHERE group_id = chord;
$$;


-- Revoked tasks, stored commands, and the starts of redelivered tasks: see greenworker/broker/task_stores.py.

CREATE TABLE greenworker.revokes (
    id bigint GENERATED ALWAYS AS IDENTITY PRIMARY KEY,
    topic text NOT NULL,
    is_stamp boolean NOT NULL,
    name text NOT NULL  -- in no index, since a stored command can be long
);

CREATE FUNCTION greenworker.add_revokes(of_topic text, are_stamps boolean, names text[], most integer) RETURNS void
LANGUAGE sql AS $$
    SELECT greenworker.take_turn('greenworker.revokes');
    INSERT INTO greenworker.revokes (topic, is_stamp, name) SELECT of_topic, are_stamps, unnest(names);
    DELETE FROM greenworker.revokes WHERE id = ANY (ARRAY(
        SELECT id FROM greenworker.revokes WHERE topic = of_topic AND is_stamp = are_stamps
        EXCEPT (
            SELECT max(id) FROM greenworker.revokes WHERE topic = of_topic AND is_stamp = are_stamps
            GROUP BY name ORDER BY 1 DESC LIMIT most
        )
    ));
$$;

CREATE TABLE greenworker.starts (
    key text COLLATE "C" PRIMARY KEY,
    deaths integer NOT NULL,
    is_alone boolean NOT NULL,
    process text NOT NULL,
    expires_at float8 NOT NULL
);
CREATE INDEX starts_expiring ON greenworker.starts (expires_at);


-- Beat's lease and progress: see greenworker/broker/beat.py.

CREATE TABLE greenworker.beat_leases (app text COLLATE "C" PRIMARY KEY, node text NOT NULL, lease_until float8 NOT NULL);

CREATE TABLE greenworker.beat_progress (
    app text COLLATE "C",
    name text COLLATE "C",
    progress text NOT NULL,
    PRIMARY KEY (app, name)
);

-- Takes or renews the lease, unless another node holds it. Returns its holder, or '' if this node has just taken it.
CREATE FUNCTION greenworker.take_beat_lease(app_name text, candidate text, lease float8) RETURNS text
LANGUAGE plpgsql AS $$
DECLARE
    now float8 := greenworker.unix_time();
BEGIN
    UPDATE greenworker.beat_leases SET lease_until = now + lease WHERE app = app_name AND node = candidate;
    IF FOUND THEN
        RETURN candidate;
    END IF;
    DELETE FROM greenworker.beat_leases WHERE app = app_name AND lease_until <= now;
    INSERT INTO greenworker.beat_leases VALUES (app_name, candidate, now + lease) ON CONFLICT DO NOTHING;
    RETURN CASE WHEN FOUND THEN '' ELSE 'another node' END;
END $$;

-- If the node holds the lease, publishes a batch and stores the progress, which is {name: text}. Otherwise no row is
-- returned. Without a batch, all earlier progress is deleted.
CREATE FUNCTION greenworker.advance_beat(app_name text, leader text, tasks jsonb, batch jsonb, contents bytea)
RETURNS TABLE (reached integer[], queues text[], unroutable integer) LANGUAGE plpgsql AS $$
BEGIN
    PERFORM FROM greenworker.beat_leases WHERE app = app_name AND node = leader FOR UPDATE;
    IF NOT FOUND THEN
        RETURN;
    END IF;
    IF batch IS NULL THEN
        DELETE FROM greenworker.beat_progress WHERE app = app_name;
    ELSE
        SELECT * INTO reached, queues, unroutable FROM greenworker.publish(batch, contents);
    END IF;
    IF unroutable IS NULL THEN
        INSERT INTO greenworker.beat_progress SELECT app_name, key, value FROM jsonb_each_text(tasks)
        ON CONFLICT (app, name) DO UPDATE SET progress = excluded.progress;
    END IF;
    RETURN NEXT;
END $$;


-- The history of runs: see greenworker/broker/history.py.

CREATE TABLE greenworker.history (
    series text COLLATE "C",
    id bigint GENERATED ALWAYS AS IDENTITY,
    stored_at float8 NOT NULL,
    expires_at float8 NOT NULL,
    cost integer NOT NULL,  -- about the bytes that it takes
    terms bytea NOT NULL,
    data bytea NOT NULL,
    PRIMARY KEY (series, id)
) WITH (autovacuum_vacuum_scale_factor = 0.05);
ALTER TABLE greenworker.history ALTER terms SET STORAGE EXTERNAL, ALTER data SET STORAGE EXTERNAL;
CREATE INDEX history_expiring ON greenworker.history (expires_at);

CREATE TABLE greenworker.history_sizes (series text COLLATE "C" PRIMARY KEY, cost bigint NOT NULL, count integer NOT NULL);

-- Each call deletes at most 200 chunks of either kind. After the size was lowered, later calls delete the rest.
CREATE FUNCTION greenworker.add_history(
    to_series text, lifetime float8, new_cost integer, new_terms bytea, new_data bytea, max_cost float8, max_count integer
) RETURNS void LANGUAGE plpgsql SET enable_seqscan = off SET jit = off AS $$
DECLARE
    now float8 := greenworker.take_turn('greenworker.history');
    size greenworker.history_sizes;
    chunk record;
BEGIN
    FOR chunk IN DELETE FROM greenworker.history WHERE ctid = ANY (ARRAY(
        SELECT ctid FROM greenworker.history WHERE expires_at <= now ORDER BY expires_at LIMIT 200
    )) RETURNING series, cost LOOP
        UPDATE greenworker.history_sizes SET cost = cost - chunk.cost, count = count - 1 WHERE series = chunk.series;
    END LOOP;
    INSERT INTO greenworker.history (series, stored_at, expires_at, cost, terms, data)
    VALUES (to_series, now, now + lifetime, new_cost, new_terms, new_data);
    INSERT INTO greenworker.history_sizes AS s VALUES (to_series, new_cost, 1)
    ON CONFLICT (series) DO UPDATE SET cost = s.cost + new_cost, count = s.count + 1 RETURNING * INTO size;
    IF size.cost <= max_cost AND size.count <= max_count THEN
        RETURN;
    END IF;
    FOR chunk IN SELECT id, cost FROM greenworker.history WHERE series = to_series ORDER BY id LIMIT 200 LOOP
        DELETE FROM greenworker.history WHERE series = to_series AND id = chunk.id;
        size.cost := size.cost - chunk.cost;
        size.count := size.count - 1;
        EXIT WHEN size.cost <= max_cost AND size.count <= max_count;
    END LOOP;
    UPDATE greenworker.history_sizes SET cost = size.cost, count = size.count WHERE series = to_series;
END $$;
