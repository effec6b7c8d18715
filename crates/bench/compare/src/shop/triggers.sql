CREATE FUNCTION notify(product int, category int, is_listed boolean) RETURNS void LANGUAGE sql AS $$
  SELECT pg_notify('product', product::text);
  SELECT pg_notify('list', json_build_object('tags', 'category:' || category)::text) WHERE is_listed $$;
CREATE FUNCTION product_changed() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN
  PERFORM notify(id, category, true) FROM (VALUES (OLD.id, OLD.category), (NEW.id, NEW.category)) AS it (id, category) WHERE id IS NOT NULL;
  RETURN NULL;
END $$;
CREATE FUNCTION price_changed() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN
  PERFORM notify(id, category, true) FROM products WHERE id IN (OLD.product, NEW.product);
  RETURN NULL;
END $$;
CREATE FUNCTION stock_changed() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN
  PERFORM notify(id, category, (OLD.qty > 0) IS DISTINCT FROM (NEW.qty > 0)) FROM products WHERE id IN (OLD.product, NEW.product);
  RETURN NULL;
END $$;
CREATE TRIGGER changed AFTER INSERT OR DELETE OR UPDATE OF id, name, category ON products FOR EACH ROW EXECUTE FUNCTION product_changed();
CREATE TRIGGER changed AFTER INSERT OR DELETE OR UPDATE ON prices FOR EACH ROW EXECUTE FUNCTION price_changed();
CREATE TRIGGER changed AFTER INSERT OR DELETE OR UPDATE ON stock FOR EACH ROW EXECUTE FUNCTION stock_changed();
